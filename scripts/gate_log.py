"""Reads the log of one attempt at a part of the release gate."""

import re

import flaky

SUMMARY = re.compile(r"^ +Summary \[.*\] (\d+) tests? run: (\d+) passed", re.MULTILINE)
FAILED_TEST = re.compile(r"^ +(?:FAIL|TIMEOUT|SIG[A-Z]+) \[.*\] .* ([\w:]+)$", re.MULTILINE)
# The line with which nextest ends the output of the previous test.
ANY_TEST = re.compile(r"^ +[A-Z]+ \[.*\] .* [\w:]+$", re.MULTILINE)
# How chaos, Patroni's suite, and the scripts report a failure before their end.
FAILURE = re.compile(r"\b(FAILED|FAULT)\b")
# The last line of the simulator, with a few failed seeds. After many failures, it has stopped early, and must run again in full.
FAILED_SEEDS = re.compile(r"; [1-9] seeds failed: \[(.*)\]$", re.MULTILINE)


def remaining_tests(log: str) -> list[str]:
    """Returns the failed and the omitted tests, but only if every other test has run and passed."""
    summary = SUMMARY.search(log)
    if not summary:
        return []
    report = log[summary.end() :]
    failed = FAILED_TEST.findall(report)
    omissions = report.partition("\nNOT RUN ")[2] if "an omitted test is an error" in report else ""
    omitted = re.findall(r"^    ([\w:]+)$", omissions, re.MULTILINE)
    return failed + omitted if len(failed) == int(summary[1]) - int(summary[2]) else []


def remaining_seeds(log: str) -> list[str]:
    """Returns the seeds that have failed in a complete run of the simulator."""
    return [seed for seeds in FAILED_SEEDS.findall(log) for seed in seeds.split(", ")]


def only_set_up_failed(log: str) -> bool:
    """Returns whether a failed attempt says nothing about the product. If in doubt, it returns false."""
    if "\nNo test has run, because the installation failed" in log:
        return True
    run = SUMMARY.split(log)[0]
    outputs = [ANY_TEST.split(run[failed.end() :])[0] for failed in FAILED_TEST.finditer(run)]
    return bool(remaining_tests(log)) and all(map(flaky.is_set_up_failure, outputs))


def shows_failure(log: str) -> bool:
    """Returns whether an interrupted attempt had found something. The tests that the signal itself has ended do not count."""
    before = log.partition("Cancelling due to")[0]
    return bool(FAILED_TEST.search(before) or FAILURE.search(before))
