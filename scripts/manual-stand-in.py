#!/usr/bin/env python3
"""`apt`, `dpkg`, `systemctl`, and `poweroff` on the hosts of scripts/manual.py."""

import os
import pwd
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent / "package"
# The pages kill services, and start them again themselves.
SUPERVISES = PACKAGE.with_name("supervises").exists()
PATRONI = "@PATRONI@"
UNITS = Path("/usr/lib/systemd/system")
ALIASES = Path("/usr/local/lib/systemd/system")
ENABLED = Path("/etc/systemd/system/stand-in.wants")
NAMES = ["patroni", "patronictl", "patroni_raft_controller"]


def apt(arguments):
    for package in arguments[1:]:
        if package.startswith("./primacy_"):
            Path("/usr/bin/primacy").unlink(missing_ok=True)
            Path("/usr/bin/primacy").symlink_to(PACKAGE / "primacy")
            shutil.copytree(PACKAGE / "units", UNITS, dirs_exist_ok=True)
            shutil.copytree(PACKAGE / "share", "/usr/share/primacy", dirs_exist_ok=True)
            Path("/etc/primacy").mkdir(exist_ok=True)
            subprocess.run("id primacy || useradd --system --user-group primacy", shell=True, check=True, capture_output=True)
            link(lambda name: "primacy")
        elif package == "keepalived":
            (UNITS / "keepalived.service").write_text("ExecStart=/usr/sbin/keepalived --dont-fork --log-console\n")
        elif package == "patroni":
            subprocess.run([PACKAGE / "share/link-patroni", "--undo"], check=True)
            shutil.copy(PACKAGE / "units/patroni.service", UNITS)
            link(lambda name: f"{PATRONI}/{name}")


def dpkg(arguments):
    """`dpkg -x PACKAGE DIRECTORY`"""
    programs = Path(arguments[2]) / "usr/bin"
    programs.mkdir(parents=True)
    (programs / "primacy").symlink_to(PACKAGE / "primacy")


def link(target):
    for name in NAMES:
        path = Path("/usr/bin") / name
        path.unlink(missing_ok=True)
        path.symlink_to(target(name))


def settings(unit):
    """The settings of a unit, without line continuations."""
    found = {}
    text = (UNITS / unit).read_text().replace("\\\n", " ")
    for line in text.splitlines():
        key, separator, value = line.partition("=")
        if separator and not line.startswith("#"):
            found.setdefault(key, []).append(value)
    return found


def start(unit):
    if running(unit) or running(f"{unit}.supervisor"):
        return
    unit_settings = settings(unit)
    user = unit_settings.get("User", ["root"])[0]
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": pwd.getpwnam(user).pw_dir, "USER": user}
    for line in unit_settings.get("Environment", []):
        environment |= dict(word.split("=", 1) for word in shlex.split(line))
    words = []
    for word in shlex.split(unit_settings["ExecStart"][0]):
        words += shlex.split(environment.get(word[1:], "")) if word.startswith("$") else [word]
    command = ["setpriv", "--reuid", user, "--regid", user, "--init-groups", *words]
    # Containers often may not raise the limit itself.
    nice = unit_settings.get("LimitNICE")
    if nice:
        command = ["nice", "-n", str(int(nice[0]) - os.nice(0)), *command]
        # Without the limit, the agent cannot raise its session. A kernel that shares the processor among sessions would ignore its value.
        command = ["sh", "-c", f'echo {nice[0]} 2> /dev/null > /proc/self/autogroup; exec "$@"', "sh", *command]
    if SUPERVISES:
        # `ssh` keeps the workstation's uptime.
        command = ["nsenter", "--target", "1", "--time", *command]
    log = open(f"/var/log/{unit}.log", "ab")

    def spawn() -> subprocess.Popen[bytes]:
        process = subprocess.Popen(command, cwd="/", env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
        write_pid(unit, process.pid)
        return process

    if not SUPERVISES:
        spawn()
    elif all(map(os.path.exists, unit_settings.get("ConditionPathExists", []) + unit_settings.get("AssertPathExists", []))):
        started, starting = os.pipe()
        if os.fork() == 0:
            os.setsid()
            for descriptor in range(3):
                os.dup2(log.fileno(), descriptor)
            write_pid(f"{unit}.supervisor", os.getpid())
            process = spawn()
            os.close(starting)
            supervise(unit, process, spawn)
            os._exit(0)
        os.close(starting)
        os.read(started, 1)


def write_pid(name: str, pid: int) -> None:
    new = Path(f"/run/{name}.new")
    new.write_text(str(pid))
    new.replace(f"/run/{name}.pid")


def supervise(unit: str, process: subprocess.Popen[bytes], spawn: Callable[[], subprocess.Popen[bytes]]) -> None:
    """Restarts a failed service as its unit says, with systemd's defaults, until SIGTERM arrives."""
    defaults = {"Restart": "no", "RestartSec": "100ms", "RestartPreventExitStatus": "", "StartLimitIntervalSec": "10", "StartLimitBurst": "5"}
    policy = defaults | {key: values[-1] for key, values in settings(unit).items()}
    starts = [time.monotonic()]
    while status := process.wait():
        print(f"systemd: {unit} failed with status {status} at {time.strftime('%T')}", flush=True)
        for line in settings(unit).get("ExecStopPost", []):
            subprocess.run(shlex.split(line.lstrip("-").replace("$$", "$")), env=os.environ | {"EXIT_STATUS": str(status)})
        if policy["Restart"] == "no" or str(status) in policy["RestartPreventExitStatus"].split():
            return
        time.sleep(seconds(policy["RestartSec"]))
        now = time.monotonic()
        starts = [it for it in starts if now - it < seconds(policy["StartLimitIntervalSec"])] + [now]
        if len(starts) > int(policy["StartLimitBurst"]):
            print(f"systemd: {unit} has reached its start limit", flush=True)
            return
        process = spawn()


def seconds(span: str) -> float:
    return float(span.removesuffix("ms")) / 1000 if span.endswith("ms") else float(span.removesuffix("s"))


def running(unit):
    try:
        pid = int(Path(f"/run/{unit}.pid").read_text())
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        return None if state == "Z" else pid
    except (FileNotFoundError, ProcessLookupError):
        return None


def stop(unit):
    for name in (f"{unit}.supervisor", unit):
        pid = running(name)
        if pid:
            os.kill(pid, signal.SIGTERM)
        while running(name):
            time.sleep(0.05)


def boot():
    """Starts what systemd would: Debian's servers first, because the agent also waits for the network."""
    for mode in Path("/etc/postgresql").glob("*/*/start.conf"):
        if "auto" in mode.read_text().splitlines():
            subprocess.run(["pg_ctlcluster", *mode.parent.parts[-2:], "start"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    for unit in ENABLED.glob("*"):
        start(unit.name)


def systemctl(arguments):
    command, *units = [argument for argument in arguments if not argument.startswith("-")]
    if command == "default":
        boot()
    for unit in (f"{unit}.service" for unit in units if not unit.endswith(".timer")):
        unit = (ALIASES / unit).resolve().name
        if command == "is-active" and not running(unit) or command == "is-enabled" and not (ENABLED / unit).exists():
            sys.exit(3)
        if command == "enable":
            ENABLED.mkdir(parents=True, exist_ok=True)
            (ENABLED / unit).touch()
        if command == "disable":
            (ENABLED / unit).unlink(missing_ok=True)
        if command in ("stop", "restart") or (command == "disable" and "--now" in arguments):
            stop(unit)
        if command in ("start", "restart") or (command == "enable" and "--now" in arguments):
            start(unit)
        if command.startswith("reload") or (command == "try-reload-or-restart" and running(unit)):
            os.kill(running(unit), signal.SIGHUP)


def poweroff(_arguments):
    os.system("kill -KILL -1")


{"apt": apt, "dpkg": dpkg, "systemctl": systemctl, "poweroff": poweroff}[Path(sys.argv[0]).name](sys.argv[1:])
