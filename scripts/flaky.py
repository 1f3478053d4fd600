"""Gives a failed test of a later stage of CI one more run, unless it has shown a fault that no busy machine explains."""

import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

MAX_FLAKY = 2
# Names a file that lists the flaky tests of all stages, which then share the limit.
RECORD = "PRIMACY_TEST_FLAKY"

# The errors of testing/testkit, tests/manual/functions.sh, and some scenarios.
FATAL = {
    "a lost commit": r"\d+ acknowledged (commits|rows) are missing|got the answer \w+, and has \d+ rows|has the wrong number of rows"
    r"|leads, which was not synchronous",
    "two writers": r"both acknowledged commits on timeline|acknowledged a commit .* after the new one|two primaries for",
    "a wrong restore": r"too late or discarded:|FAILED: no '.*' from: .*count\(\*\).*\n\d+$",
    "a panic": r"panicked at (?!tests/)|had an internal error",
}


@dataclass(frozen=True)
class Failure:
    name: str
    output: str
    # Runs the test alone, and returns whether it has passed.
    rerun: Callable[[], bool]

    @property
    def first_error(self) -> str:
        lines = self.output.strip().splitlines() or ["no output"]
        start = next((number for number, line in enumerate(lines) if re.match(r"\s*(FAILED|Error:|thread .* panicked)", line)), -1)
        return "\n    ".join(lines[start:][:5])


def are_flaky(failures: list[Failure]) -> bool:
    """Returns whether the stage passes in spite of these failures."""
    for failure in failures:
        for kind, pattern in FATAL.items():
            if found := re.search(pattern, failure.output, re.MULTILINE):
                print(f"FATAL {failure.name} shows {kind}, so no test runs again: {found[0]}")
                return False
    record = Path(os.environ.get(RECORD, os.devnull))
    names = record.read_text().splitlines() + [failure.name for failure in failures]
    if len(names) > MAX_FLAKY:
        print(f"More than {MAX_FLAKY} tests have failed, so none runs again:", *names, sep="\n    ")
        return False
    for failure in failures:
        print(f"Running {failure.name} again, alone ...", flush=True)
        if not failure.rerun():
            print(f"FAILED twice: {failure.name}")
            return False
        print(f"FLAKY {failure.name}\n    {failure.first_error}", flush=True)
    record.write_text("".join(f"{name}\n" for name in names))
    return True
