"""Gives a test of a later stage of CI one more run if its set-up has failed. Any other failure may be a fault of the product."""

import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

MAX_FLAKY = 2
# Names a file that lists the flaky tests of all stages, which then share the limit.
RECORD = "PRIMACY_TEST_FLAKY"

# Printed by testing/testkit, scripts/manual.py, and scripts/test-patroni.py, only before a scenario has begun.
SET_UP_FAILED = "the set-up failed"
PANIC = r"panicked at|had an internal error"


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


def is_set_up_failure(output: str) -> bool:
    """Returns whether a test has failed before its scenario, and without a panic."""
    return bool(re.search(f"^ *(Error|FAILED): {SET_UP_FAILED}", output, re.MULTILINE)) and not re.search(PANIC, output)


def are_flaky(failures: list[Failure]) -> bool:
    """Returns whether the stage passes in spite of these failures."""
    for failure in failures:
        if not is_set_up_failure(failure.output):
            print(f"FATAL {failure.name} has failed after its set-up, or shows a panic, so no test runs again")
            print("Its output ends with:", *failure.output.split("Stack backtrace:")[0].strip().splitlines()[-20:], sep="\n    ")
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
