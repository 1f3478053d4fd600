#!/usr/bin/env python3
"""Runs the parts of the release gate that have not yet passed with these shipped sources. See docs/develop/releasing.md."""

import argparse
import fcntl
import hashlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from dataclasses import asdict, dataclass
from itertools import count, takewhile
from pathlib import Path

import gate_log

NIGHTLY = ".ci/nightly"
GROUPS = ["1", "2", "3", "4"]
SHIPPED = ["Cargo.toml", "Cargo.lock", ".cargo", "src", "crates", "packaging", ":!*/tests/*", ":!*/tests.rs", ":!*_tests.rs"]
SHIPPED += [f"scripts/{name}" for name in ("deb.sh", "dist.sh", "licenses.py", "stage.sh", "units.sh")]
# With one of these variables, a part would test less, or another program.
OVERRIDES = re.compile("MAKEFLAGS|ONLY|EXCEPT|PART|PG|STORE|ARGS|FEATURES|EXECUTABLE|PACKAGE|DEBIAN|RERUN|PRIMACY_.*|NEXTEST_.*")
# Maximum time for one part, so that a hanging one does not keep the others from running. A whole group should take no longer.
PART_TIMEOUT = "150m"


@dataclass(frozen=True)
class Result:
    has_passed: bool
    seconds: float


@dataclass(frozen=True)
class Attempt:
    """One run of a part. Its log exists from the start, so no interruption can hide what it has found."""

    log: Path

    @property
    def cause_file(self) -> Path:
        return self.log.with_suffix(".cause")

    def text(self) -> str:
        return self.log.read_text(errors="replace")

    def result(self) -> Result | None:
        """Returns `None` after an interruption."""
        record = self.log.with_suffix(".json")
        return Result(**json.loads(record.read_text())) if record.exists() else None

    def end(self, result: Result) -> None:
        new = self.log.with_suffix(".new")
        new.write_text(json.dumps(asdict(result)))
        new.replace(self.log.with_suffix(".json"))

    def has_failed(self) -> bool:
        result = self.result()
        return not result.has_passed if result else gate_log.shows_failure(self.text())

    def cause(self) -> str:
        """Returns why the attempt has failed, or nothing if that has yet to be found out."""
        recorded = " ".join(self.cause_file.read_text(errors="replace").split()) if self.cause_file.exists() else ""
        return recorded or ("only the set-up failed" if gate_log.only_set_up_failed(self.text()) else "")


@dataclass(frozen=True)
class Part:
    group: str
    name: str
    directory: Path

    def attempt(self, number: int) -> Attempt:
        return Attempt(self.directory / f"{self.name}.{number}.log")

    def attempts(self) -> list[Attempt]:
        return list(takewhile(lambda attempt: attempt.log.exists(), map(self.attempt, count(1))))

    def results(self) -> list[Result]:
        return [result for attempt in self.attempts() if (result := attempt.result())]

    def has_good_attempt(self) -> bool:
        return any(result.has_passed for result in self.results())

    def has_open_failure(self) -> bool:
        return not all(failure.cause() for failure in failures(self.directory.parent, self.name))

    def has_passed(self) -> bool:
        """A fault that depends on timing rarely shows twice, so a good attempt does not clear an earlier failure."""
        return self.has_good_attempt() and not self.has_open_failure()


def failures(results: Path, part: str = "*") -> list[Attempt]:
    """Includes the attempts with earlier sources, because a change need not have fixed them, and those of parts that no longer exist."""
    attempts = map(Attempt, sorted(results.glob(f"*/{part}.*.log")))
    return [attempt for attempt in attempts if attempt.has_failed()]


def sources_hash() -> str:
    """Hashes the work tree, so uncommitted changes count too."""
    listed = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *SHIPPED], text=True)
    digest = hashlib.sha256()
    for path in filter(Path.is_file, map(Path, sorted(set(listed.split("\0"))))):
        digest.update(bytes(path) + b"\0" + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:16]


def run(part: Part, sources: str) -> None:
    earlier, start = part.attempts(), time.monotonic()
    attempt = part.attempt(len(earlier) + 1)
    environment = {name: value for name, value in os.environ.items() if not OVERRIDES.fullmatch(name)}
    # Colors would hide nextest's lines from gate_log.
    environment["CARGO_TERM_COLOR"] = "never"
    ended = [each for each in earlier if each.result()]
    last = ended[-1].text() if ended else ""
    repeated = gate_log.remaining_tests(last) or gate_log.remaining_seeds(last)
    if repeated:
        environment["ONLY"] = f"^({'|'.join(repeated)})$"
    print(f"{time.strftime('%H:%M')} {part.name}: {attempt.log}", *repeated, sep="\n    repeating only ", flush=True)
    command = ["timeout", "--verbose", "--kill-after=1m", PART_TIMEOUT, NIGHTLY, part.name]
    with attempt.log.open("x") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=environment)
    try:
        has_passed = process.wait() == 0
    finally:
        # `timeout` passes the signal on to the processes of the part.
        process.terminate()
        process.wait()
    if sources_hash() != sources:
        sys.exit(f"The shipped sources have changed during {part.name}, so it does not count. Run the gate in a clone of its own.")
    attempt.end(Result(has_passed, time.monotonic() - start))


def run_remaining(parts: list[Part], sources: str) -> None:
    # After an interruption, the parts that have never ended come before the failed ones.
    for part in sorted(parts, key=lambda part: len(part.results())):
        if not part.has_good_attempt():
            run(part, sources)


def print_table(parts: list[Part], sources: str, failed: list[Attempt]) -> None:
    print(f"\nGroup  {'Part':20} Result   Attempts  Minutes")
    for part in parts:
        results = part.results()
        verdict = "passed" if part.has_passed() else "FAILED" if results or part.has_open_failure() else "not run"
        print(f"{part.group:6} {part.name:20} {verdict:8} {len(results):8} {sum(result.seconds for result in results) / 60:8.0f}")
    print(f"{sum(part.has_passed() for part in parts)} of {len(parts)} parts have passed with the shipped sources {sources}.")
    for failure in failed:
        print(f"Failed attempt {failure.log}: {failure.cause() or f'find the cause, and write it into {failure.cause_file}'}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--group", action="append", choices=GROUPS, help="by default, all groups")
    parser.add_argument("--part", action="append", help="only this part, for example after a fix that cannot affect the others")
    parser.add_argument("--table", action="store_true", help="only print the results so far")
    parser.add_argument("--results", type=Path, default="/var/tmp/primacy-gate", help="the directory for results and logs")
    options = parser.parse_args()
    results = options.results.resolve()
    os.chdir(Path(__file__).resolve().parent.parent)
    if not options.table and os.geteuid() != 0:
        sys.exit("The gate needs root, and cannot ask for a password later: run make with sudo.")
    sources = sources_hash()
    directory = results / sources
    names = {group: subprocess.check_output([NIGHTLY, "--list", group], text=True).split() for group in GROUPS}
    parts = [Part(group, name, directory) for group in GROUPS for name in names[group]]
    chosen = [part for part in parts if part.group in (options.group or GROUPS) and part.name in (options.part or [part.name])]
    if unknown := set(options.part or []) - {part.name for part in chosen}:
        sys.exit(f"The chosen groups have no part {', '.join(sorted(unknown))}. --table lists the parts.")
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    try:
        if not options.table:
            directory.mkdir(parents=True, exist_ok=True)
            fcntl.flock(os.open(results, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
            run_remaining(chosen, sources)
    except BlockingIOError:
        sys.exit(f"Another gate is running with {results}. Wait for its end.")
    except KeyboardInterrupt:
        sys.exit("Interrupted. The same command continues with this part.")
    finally:
        failed = failures(results)
        print_table(parts, sources, failed)
    sys.exit(0 if all(part.has_passed() for part in chosen) and all(failure.cause() for failure in failed) else 1)


if __name__ == "__main__":
    main()
