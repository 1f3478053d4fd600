#!/usr/bin/env python3
"""Runs the commands of a page of the manual exactly as they are printed.

    scripts/manual.py --executable target/debug/primacy docs/operate/quickstart.md

Each host is a set of namespaces on this machine: pg1, pg2, and pg3 at 10.0.0.11 to 10.0.0.13, and the others in HOSTS. They share
/mnt. A page marks a block of commands with the host that runs it:

    ```sh pg1               on pg1
    ```sh workstation       on a machine whose `ssh` reaches all hosts
    ```sh each              on pg1, pg2, and pg3
    ```sh leader            on the host of the leader
    ```sh replicas          on the other hosts, one after the other
    ```sh former            on the host that was the leader when the last block marked `leader` ran
    ```sh leader off        the commands turn the host off
    ```sh pg1 until         again and again, until the output is as printed
    ```sh pg1 setup         at the start of a test: the commands only create the cluster, so CI may repeat a failure
    ```sh each optional     a test that follows the whole page omits the block
    ```follow PAGE#ANCHOR   in a test: the blocks of that page or section

A following block marked `text` is the expected output. Numbers, the order of lines, and which host has which role may differ. Packages
and services are stand-ins: `apt install` copies the files of a package, and `systemctl` runs the command of a unit.
`make test-deb` tests the real ones. In an output, a line `...` stands for any other lines. The content of /mnt/moment replaces the
example of a time, and the commands can use tests/manual/functions.sh. A server on the host `client` replaces the examples of a chat
and of a mail server, and writes their messages to /mnt/notifications.

With --serve, there is no page. A program requests hosts on the standard input: see testing/testkit/src/hosts. These hosts
restart a failed service as its unit says. With --disks, a power cut loses their unsynced writes, and /var/lib/postgresql is a mount.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from flaky import SET_UP_FAILED
from manual_disk import Disk

ROOT = Path(__file__).resolve().parent.parent
HOSTS = {"pg1": "10.0.0.11", "pg2": "10.0.0.12", "pg3": "10.0.0.13", "client": "10.0.0.14", "pg4": "10.0.0.15",
         "app": "10.0.0.20", "app2": "10.0.0.21", "dr1": "10.0.0.31", "dr2": "10.0.0.32", "dr3": "10.0.0.33"}
MEMBERS = ["pg1", "pg2", "pg3"]
# Maximum time in seconds to wait for a condition or an output.
TIMEOUT = 90
# The uptime at which a host with a disk starts its services. Other hosts have the uptime of this machine.
BOOT_SECONDS = 20

EXAMPLE_TIME = "2026-01-31 14:30+01"
CHAT_PORT = "8065"
EXAMPLE_RECEIVERS = {"https://chat.example.com": f"http://{HOSTS['client']}:{CHAT_PORT}", "smtp://mail.example.com": f"smtp://{HOSTS['client']}"}

# A block ends at its first failed command, which may print nothing itself.
NAME_FAILURE = """trap 'echo "FAILED in line $((LINENO - 1)) of the block: $BASH_COMMAND" >&2' ERR; """

# Holds the files of all hosts, in memory.
WORK = Path("/mnt")

# Starts a host, then reaps orphans as its process 1. Arguments: the directory for changed files, and the directory of the stand-ins.
BOOT = r"""
set -e
mount --make-rprivate /
mount -t proc proc /proc
for part in etc usr var; do
    mkdir -p "$1/$part" "$1/.$part"
    mount -t overlay overlay -o "lowerdir=/$part,upperdir=$1/$part,workdir=$1/.$part" "/$part"
done
mount -t tmpfs -o mode=1777 tmpfs /dev/shm
mount --bind "$2" /usr/local/sbin
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs -o mode=1777 tmpfs /tmp
[[ -e $1/boot_id ]] || rm -rf /var/lib/postgresql /var/log/postgresql/* /etc/postgresql/* /etc/primacy /etc/patroni
cat /proc/sys/kernel/random/uuid > "$1/boot_id"
mount --bind "$1/boot_id" /proc/sys/kernel/random/boot_id
# The hosts share this machine's memory, so `init --tune` must not take it all for one.
sed '/^MemTotal:/c MemTotal: 524288 kB' /proc/meminfo > "$1/meminfo"
mount --bind "$1/meminfo" /proc/meminfo
if [[ -n ${PRIMACY_TEST_PG_BIN:-} ]]; then
    version=${PRIMACY_TEST_PG_BIN%/bin} prefix=${PRIMACY_TEST_PG_BIN%/usr/lib/postgresql/*}
    find /usr/lib/postgresql -mindepth 1 -maxdepth 1 ! -path "$version" -exec rm -r {} +
    [[ -z $prefix ]] || ln -s "$version" /usr/lib/postgresql/
    [[ -z $prefix || ! -e $prefix/usr/bin/pgbackrest ]] || ln -sf "$prefix/usr/bin/pgbackrest" /usr/bin/
fi
install -d -o postgres -g postgres /run/postgresql /var/lib/postgresql
if [[ -d $1/volume ]]; then
    mount --bind "$1/volume" /var/lib/postgresql
    mount --bind "$1/var/log" /var/log
    # These copies of the other hosts' mounts would keep their former images in memory.
    for other in /mnt/*/volume; do [[ $other == "$1/volume" ]] || umount --lazy "${other%/*}"; done
    sync --file-system "$1"
fi
ip link set lo up
touch /run/up
trap : TERM
while :; do sleep 1000 & wait; done
"""


class Hosts:
    def __init__(self, executable, patroni):
        self.processes = {}
        self.disks = {}
        self.tools = WORK / "tools"
        self.installed = self.tools / "package"
        self.former = None
        self.receiver = None
        self.is_in_set_up = True
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", WORK], check=True)
        self.installed.mkdir(parents=True)
        self.package(executable, patroni)
        shutil.copy(ROOT / "tests/manual/functions.sh", WORK)
        run(f"install -d -o postgres -g postgres {WORK}/backups")
        run("ip link add name hosts type bridge")
        run("ip link set hosts up")

    def package(self, executable, patroni):
        shutil.copy(executable, self.installed / "primacy")
        units = self.installed / "units"
        units.mkdir()
        subprocess.run([ROOT / "scripts/units.sh", units], check=True)
        shutil.copytree(ROOT / "packaging/samples", self.installed / "share/samples")
        for sample in ROOT.glob("packaging/*.sample.yml"):
            shutil.copy(sample, self.installed / "share")
        shutil.copy(ROOT / "packaging/link-patroni", self.installed / "share")
        tool = self.tools / "stand-in"
        source = Path(__file__).with_name("manual-stand-in.py").read_text()
        tool.write_text(source.replace("@PATRONI@", patroni or ""))
        tool.chmod(0o755)
        for name in ("apt", "dpkg", "systemctl", "poweroff"):
            (self.tools / name).symlink_to("stand-in")

    def start(self, name, address):
        files = WORK / name
        files.mkdir(exist_ok=True)
        offset = BOOT_SECONDS - int(time.monotonic())
        clocks = ["--time", f"--boottime={offset}", f"--monotonic={offset}"] if name in self.disks else []
        process = subprocess.Popen(
            ["unshare", *clocks, "--mount", "--net", "--uts", "--pid", "--ipc", "--fork", "--kill-child", "bash", "-c", BOOT, name, files,
             self.tools],
            stdin=subprocess.DEVNULL, stdout=open(files / "console", "w"), stderr=subprocess.STDOUT)
        wait_for(f"{name} to start", lambda: children(process.pid))
        inner = children(process.pid)[0]
        self.processes[name] = (process, inner)
        (files / "pid").write_text(inner)
        run(f"ip link add name {name} type veth peer name eth0 address {hardware_address(address)} netns {inner}")
        run(f"ip link set {name} master hosts up")
        enter = f"nsenter --target {inner} --net --uts"
        run(f"{enter} hostname {name}")
        run(f"{enter} ip address add {address}/24 dev eth0")
        run(f"{enter} ip link set eth0 up")
        wait_for(f"{name} to be up", lambda: Path(f"/proc/{inner}/root/run/up").exists(), files / "console")

    def cut_power(self, names):
        with contextlib.ExitStack() as namespaces, ThreadPoolExecutor() as pool:
            # The end of a host's mounts would sync its disk.
            for name in names:
                namespaces.enter_context(open(f"/proc/{self.processes[name][1]}/ns/mnt"))
            self.turn_off(names)
            list(pool.map(Disk.lose_cache, [self.disks[name] for name in names if name in self.disks]))
        for name in names:
            (WORK / name / "pid").unlink(missing_ok=True)

    def take_snapshot(self, name: str) -> None:
        """The services of a running host stand still meanwhile."""
        stopped = stop_descendants(self.processes[name][1]) if name in self.processes else []
        self.disks[name].take_snapshot()
        for pid in reversed(stopped):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)

    def turn_off(self, names):
        # Without their links, the hosts cannot reset their connections.
        ip(f"link set {name} nomaster" for name in names)
        for name in names:
            os.kill(int(self.processes[name][1]), signal.SIGKILL)
        for name in names:
            (WORK / name / "pid").unlink()
            self.processes.pop(name)[0].wait()
            # The kernel may have removed the link with its namespace.
            subprocess.run(["ip", "link", "delete", name], stderr=subprocess.DEVNULL)

    def command(self, name):
        return ["nsenter", "--target", str(self.processes[name][1]), "--mount", "--net", "--uts", "--pid", "--ipc"]

    def execute(self, name, commands):
        environment = {"PATH": "/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "LC_ALL": "C.UTF-8"}
        environment |= {key: value for key, value in os.environ.items() if key.startswith("PRIMACY_TEST_")}
        environment["BASH_ENV"] = str(WORK / "functions.sh")
        if (WORK / "moment").exists():
            commands = commands.replace(EXAMPLE_TIME, (WORK / "moment").read_text().strip())
        for example, receiver in EXAMPLE_RECEIVERS.items():
            if example in commands:
                self.start_receiver()
                commands = commands.replace(example, receiver)
        enter = [] if name == "workstation" else self.command(name)
        return subprocess.run(enter + ["bash", "-ec", f"cd {WORK}\n{commands}"], env=environment, stdin=subprocess.DEVNULL,
                              stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def start_receiver(self):
        if not self.receiver:
            enter = ["nsenter", "--target", self.processes["client"][1], "--net"]
            self.receiver = subprocess.Popen([*enter, ROOT / "scripts/manual_receiver.py", HOSTS["client"], CHAT_PORT, WORK / "notifications"],
                                             stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            wait_for("the receiver of notifications", lambda: CHAT_PORT in self.execute("client", "ss -ltn").stdout)

    def leader(self):
        found = []

        def lists_one():
            for name in MEMBERS + ["pg4"]:
                if self.processes[name][0].poll() is None:
                    answer = self.execute(name, f"curl -fs http://{HOSTS[name]}:8008/cluster || curl -fsk https://{HOSTS[name]}:8008/cluster")
                    if answer.returncode == 0:
                        members = json.loads(answer.stdout)["members"]
                        found[:] = [member["name"] for member in members if member["role"] == "leader"]
                        return bool(found)
            return False

        wait_for("a leader", lists_one)
        return found[0]

    def places(self, where):
        if where == "each":
            return MEMBERS
        if where == "leader":
            self.former = self.leader()
            return [self.former]
        if where == "replicas":
            leader = self.leader()
            return [name for name in MEMBERS if name != leader]
        if where == "former":
            return [self.former]
        return [where]


def run(command):
    subprocess.run(command.split(), check=True)


def ip(commands, enter=()):
    subprocess.run([*enter, "ip", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)


def hardware_address(address):
    return "02:00:" + ":".join(f"{int(part):02x}" for part in address.split("."))


def children(pid):
    return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()


def stop_descendants(parent: int | str) -> list[int]:
    stopped = []
    for thread in Path(f"/proc/{parent}/task").glob("*"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for pid in map(int, (thread / "children").read_text().split()):
                os.kill(pid, signal.SIGSTOP)
                stopped.append(pid)
                stopped += stop_descendants(pid)
    return stopped


def wait_for(what, condition, log=None):
    until = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > until:
            sys.exit(f"waited in vain for {what}\n{log.read_text() if log else ''}")
        time.sleep(0.1)


def normal(text):
    """What must be the same: everything but numbers, widths, the order of lines, and who has which role."""
    lines = []
    for line in text.strip().splitlines():
        if re.match(r"  after \d+ s: ", line):
            continue
        line = re.sub(r"\bpg[1-4]\b", "pgN", line)
        line = re.sub(r"(?<=:\d\d)\.\d+|(?<=F)_[\d-]+D", "", line)
        line = re.sub(r"\b[0-9A-F]+/[0-9A-F]+\b|\d+", "0", line)
        line = re.sub(r"-{2,}", "-", line)
        lines.append(re.sub(r"\s+", " ", line).strip())
    return sorted(lines)


def matches(output, expected):
    if "..." in normal(expected):
        return set(normal(expected)) - {"..."} <= set(normal(output))
    return normal(output) == normal(expected)


def section(text, anchor):
    parts = re.split(r"^(?=##+ )", text, flags=re.MULTILINE)
    return next(part for part in parts if "-".join(re.findall(r"[\w-]+", part.partition("\n")[0].lower())) == anchor)


def blocks(page, anchor=""):
    """The commands of a page, each with its marks and the output that follows."""
    found = []
    source = section(page.read_text(), anchor) if anchor else page.read_text()
    for block in re.finditer(r"^( *)```(\S+)([^\n]*)\n(.*?)^\1```$", source, re.MULTILINE | re.DOTALL):
        _, kind, marks, text = block.groups()
        text = textwrap.dedent(text)
        if kind == "sh" and marks.split():
            found.append((marks.split(), text, []))
        elif kind == "follow":
            other, _, part = marks.strip().partition("#")
            wanted = [it for it in blocks(ROOT / other, part) if part or "optional" not in it[0]]
            found += wanted or sys.exit(f"{marks} has no commands")
        elif kind == "text" and found:
            found[-1][2].append(text)
    return found


def groups(found):
    """Puts blocks together that run on the same hosts, so that each host runs all of them before the next one."""
    together = []
    for block in found:
        if together and block[0][0] in ("each", "replicas") and together[-1][0][0][0] == block[0][0]:
            together[-1].append(block)
        else:
            together.append([block])
    return together


def follow(page, hosts):
    print(f"=== {page}")
    for group in groups(blocks(page)):
        for host in hosts.places(group[0][0][0]):
            for marks, commands, expected in group:
                perform(hosts, host, marks, commands, "".join(expected[:1]))


def perform(hosts, host, marks, commands, expected):
    print(f"--- on {host}:\n{commands}", end="", flush=True)
    hosts.is_in_set_up &= "setup" in marks
    started = time.monotonic()
    while True:
        result = hosts.execute(host, NAME_FAILURE + commands)
        right = result.returncode == 0 or "off" in marks
        right = right and (not expected or matches(result.stdout, expected))
        if right or "until" not in marks or time.monotonic() > started + TIMEOUT:
            break
        time.sleep(0.5)
    print(f"{result.stdout}({time.monotonic() - started:.0f} s)", flush=True)
    if not right:
        for log in sorted(WORK.glob("*/var/log/*.service.log")):
            print(f"--- {log}:", *log.read_text(errors="replace").splitlines()[-60:], sep="\n")
        if hosts.is_in_set_up:
            print(f"FAILED: {SET_UP_FAILED}", flush=True)
        last = "\n".join(result.stdout.splitlines()[-15:])
        sys.exit(f"FAILED on {host} with status {result.returncode}. The output ends with:\n{last}\nThe page has:\n{expected}")


def serve(hosts, has_disks):
    (hosts.tools / "supervises").touch()
    addresses = set()
    print("done", flush=True)
    for line in sys.stdin:
        match line.split():
            case ["boot", name, address]:
                if has_disks and name not in hosts.disks:
                    hosts.disks[name] = Disk(WORK / name, WORK / "disks" / name, prefers_xfs=len(hosts.disks) % 2 == 1)
                hosts.start(name, address)
                uninformed = [name] if address in addresses else hosts.processes
                addresses.add(address)
                # A failure of ARP would report a lost host. Behind a gateway, its packets just vanish.
                for host in uninformed:
                    ip((f"neighbour replace {it} lladdr {hardware_address(it)} dev eth0" for it in addresses), hosts.command(host))
            case ["cut-power", *names]:
                hosts.cut_power(names)
            case ["halt", name]:
                hosts.turn_off([name])
                hosts.disks[name].sync()
            case ["snapshot", name]:
                hosts.take_snapshot(name)
            case ["roll-back", name]:
                hosts.disks[name].roll_back()
                (WORK / name / "pid").unlink(missing_ok=True)
            case ["disconnect", *names]:
                ip(f"link set {name} nomaster" for name in names)
            case ["connect", *names]:
                ip(f"link set {name} master hosts" for name in names)
            case _:
                sys.exit(f"unknown request: {line}")
        print("done", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--executable", default=ROOT / "target/debug/primacy", help="Primacy's executable")
    parser.add_argument("--patroni", help="the directory of Patroni's programs")
    parser.add_argument("--stay", action="store_true", help="keep the hosts until the standard input ends")
    parser.add_argument("--serve", action="store_true", help="boot and stop hosts as the standard input requests")
    parser.add_argument("--disks", action="store_true", help="with --serve: give each host a disk on a loop device")
    parser.add_argument("page", nargs="*", type=Path)
    arguments = parser.parse_args()
    if arguments.serve == bool(arguments.page):
        parser.error("give either pages or --serve")
    if os.environ.get("PRIMACY_MANUAL_INSIDE") is None:
        inside = os.environ | {"PRIMACY_MANUAL_INSIDE": "1"}
        apart = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
        os.execvpe("unshare", apart + [sys.executable, __file__, *sys.argv[1:]], inside)
    hosts = Hosts(arguments.executable, arguments.patroni)
    if arguments.serve:
        return serve(hosts, arguments.disks)
    # The pages choose their PostgreSQL themselves.
    os.environ.pop("PRIMACY_TEST_PG_BIN", None)
    for name, address in HOSTS.items():
        hosts.start(name, address)
    for page in arguments.page:
        follow(page, hosts)
    if arguments.stay:
        for name in HOSTS:
            print(name, *hosts.command(name), flush=True)
        sys.stdin.read()


main()
