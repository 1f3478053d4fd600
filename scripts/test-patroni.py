#!/usr/bin/env python3
"""Runs Patroni's acceptance suite against an executable, as root. See docs/develop/testing.md."""

import argparse
import json
import os
import runpy
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any

import flaky

SCRIPTS = Path(__file__).resolve().parent
EXPECTED_FAILURES = SCRIPTS.parent / "tests/patroni-failures.toml"

# Maximum time for one feature, in seconds. The longest takes three minutes, and each failed step adds its own timeout.
FEATURE_TIMEOUT = 1200

# Scenarios build on each other. If one stopped at a step that fails on purpose, the rest of its feature would fail too.
BEHAVE = """
import sys, behave.__main__, behave.model
behave.model.Scenario.continue_after_failed_step = {continues}
sys.exit(behave.__main__.main())
"""


class Outcome(Enum):
    PASSED = "passed"
    SKIPPED = "skipped"
    EXPECTED = "failed on purpose"
    OBSOLETE = "passed although listed"
    FAILED = "FAILED"


@dataclass(frozen=True)
class Result:
    outcome: Outcome
    scenario: str
    detail: str = ""
    has_failed_at_start: bool = False


@dataclass(frozen=True)
class Run:
    suite: Path
    python: Path
    directory: Path
    environment: dict[str, str]
    # Feature, then scenario, then the steps that fail on purpose.
    expected: dict[str, dict[str, list[str]]]
    # The same for the steps that may fail or pass.
    races: dict[str, dict[str, list[str]]]


def output_of(script: str, *arguments: str) -> Path:
    return Path(subprocess.check_output([SCRIPTS / script, *arguments], text=True).strip())


def judge(scenario: dict[str, Any], expected_steps: list[str], races: list[str]) -> Result:
    """Compares a scenario of behave's report with the steps that fail on purpose."""
    name = scenario["name"]
    failed = [step for step in scenario["steps"] if step.get("result", {}).get("status") in ("failed", "undefined")]
    for step in failed:
        if step["name"] not in expected_steps + races:
            message = step["result"].get("error_message", "")
            lines = message if isinstance(message, list) else [message]
            detail = "\n      ".join([f"{step['location']}: {step['name']}", *lines[-3:]])
            return Result(Outcome.FAILED, name, detail, has_failed_at_start=step is scenario["steps"][0])
    if failed:
        return Result(Outcome.EXPECTED, name)
    if scenario["status"] == "skipped":
        return Result(Outcome.SKIPPED, name)
    if scenario["status"] != "passed":
        return Result(Outcome.FAILED, name, f"its status is {scenario['status']}")
    if expected_steps:
        return Result(Outcome.OBSOLETE, name, f"remove it from {EXPECTED_FAILURES}")
    return Result(Outcome.PASSED, name)


def prepare(run: Run, feature: str) -> Path:
    """Returns a copy of the suite, which writes data and logs into its own source tree."""
    directory = run.directory / feature
    shutil.copytree(run.suite, directory)
    (directory / "tmp").mkdir()
    (directory / "bin").mkdir()
    for name in ("patroni", "patronictl"):
        (directory / "bin" / name).symlink_to(run.directory / "primacy")
    subprocess.run(["chown", "-R", "postgres:", directory], check=True)
    return directory


def behave(run: Run, feature: str, directory: Path) -> list[Result]:
    expected, races = run.expected.get(feature, {}), run.races.get(feature, {})
    command: list[str | Path] = [SCRIPTS / "patroni-feature.sh", run.python]
    command += ["-c", BEHAVE.format(continues=bool(expected or races)), f"features/{feature}.feature"]
    command += ["--format=json", "--outfile=report.json", "--format=plain", "--no-capture", "--no-logcapture"]
    environment = run.environment | {
        "PATH": f"{directory}/bin:{run.environment['PATH']}",
        "HOME": str(directory),
        "TMPDIR": str(directory / "tmp"),
    }
    try:
        with (directory / "behave.log").open("w") as log:
            status = subprocess.call(
                command, cwd=directory, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, timeout=FEATURE_TIMEOUT
            )
        [report] = json.loads((directory / "report.json").read_text())
    except (subprocess.TimeoutExpired, OSError, ValueError) as error:
        return [Result(Outcome.FAILED, "the whole feature", f"behave wrote no report: {error}")]
    results = [judge(it, expected.get(it["name"], []), races.get(it["name"], [])) for it in report["elements"]]
    is_explained = any(result.outcome in (Outcome.FAILED, Outcome.EXPECTED) for result in results)
    if "HOOK-ERROR" in (directory / "behave.log").read_text(errors="replace") or (status != 0 and not is_explained):
        results.append(Result(Outcome.FAILED, "setup or cleanup", "see behave.log"))
    for name in (expected | races).keys() - {result.scenario for result in results}:
        results.append(Result(Outcome.FAILED, name, f"{EXPECTED_FAILURES} lists it, but the suite has no such scenario"))
    return results


def summary(results: list[Result]) -> str:
    counts = Counter(result.outcome for result in results)
    return ", ".join(f"{counts[outcome]} {outcome.value}" for outcome in Outcome if counts[outcome])


def has_failed(results: list[Result]) -> bool:
    return any(result.outcome is Outcome.FAILED for result in results)


def test(run: Run, feature: str) -> list[Result]:
    """Runs a feature and prints its results. Keeps its directory only if it failed."""
    started = time.monotonic()
    directory = prepare(run, feature)
    results = behave(run, feature, directory)
    lines = [f"{feature}: {summary(results)} ({time.monotonic() - started:.0f} s)"]
    lines += [f"  {result.outcome.value}: {result.scenario}\n    {result.detail}" for result in results if result.detail]
    if has_failed(results):
        lines.append(f"  logs: {directory}/behave.log, {directory}/features/output")
    else:
        shutil.rmtree(directory)
    print("\n".join(lines), flush=True)
    return results


def failure(run: Run, feature: str, results: list[Result]) -> flaky.Failure:
    def rerun() -> bool:
        (run.directory / feature).rename(run.directory / f"{feature}.first")
        return not has_failed(test(run, feature))

    errors = [f"FAILED: {result.scenario}: {result.detail}" for result in results if result.outcome is Outcome.FAILED]
    # The first step of a feature starts its first member.
    if results[0].has_failed_at_start:
        errors.insert(0, f"FAILED: {flaky.SET_UP_FAILED}")
    logs = [log.read_text(errors="replace") for log in (run.directory / feature).glob("features/output/**/patroni*.log")]
    return flaky.Failure(feature, "\n".join(errors + logs), rerun)


def suite_environment(store: str, is_slow: bool) -> dict[str, str]:
    """Returns a minimal environment, without the developer's PG* and PATRONI_* variables."""
    installed = (initdb.parent for initdb in Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    path = [os.environ.get("PRIMACY_TEST_PG_BIN") or str(max(installed, key=lambda it: float(it.parent.name)))]
    if store == "consul":
        path.append(str(output_of("program.sh", "consul").parent))
    path += ["/usr/local/bin", "/usr/bin", "/bin", "/usr/sbin", "/sbin"]
    # The suite takes BUILD_NUMBER as the sign of a slow CI machine.
    return {"PATH": ":".join(path), "LC_ALL": "C.UTF-8", "USER": "postgres", "DCS": store} | ({"BUILD_NUMBER": "1"} if is_slow else {})


def listed_steps(kind: str, version: str) -> dict[str, dict[str, list[str]]]:
    expected: dict[str, dict[str, list[str]]] = {}
    for entry in tomllib.loads(EXPECTED_FAILURES.read_text()).get(kind, []):
        if entry.get("suite", version) == version:
            expected.setdefault(entry["feature"], {}).setdefault(entry["scenario"], []).append(entry["step"])
    return expected


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--store", choices=["etcd3", "etcd", "consul", "zookeeper", "exhibitor"], default="etcd3")
    parser.add_argument("--jobs", type=int, default=3, help="number of features that run at the same time")
    parser.add_argument("--slow", action="store_true", help="multiply the suite's timeouts by five, for a busy machine")
    parser.add_argument("--rerun", action="store_true", help="run a failed feature again, alone, as scripts/flaky.py allows")
    parser.add_argument("--checkout", type=Path, help="a checkout of Patroni, whose suite runs instead of Debian's")
    parser.add_argument("executable", type=Path)
    parser.add_argument("features", nargs="*", help="names such as patroni_api; all by default")
    arguments = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("only root can create the network namespaces")
    if not arguments.executable.is_file():
        parser.error(f"the executable {arguments.executable} does not exist")

    directory = Path(tempfile.mkdtemp(prefix="primacy-patroni-", dir="/var/tmp"))
    suite = directory / "source"
    is_copied = subprocess.call([SCRIPTS / "patroni-suite.sh", suite, *filter(None, [arguments.checkout])]) == 0
    # Large features take longest, so they start first.
    known = [file.stem for file in sorted(suite.glob("features/*.feature"), key=lambda file: -file.stat().st_size)]
    if not is_copied:
        shutil.rmtree(directory)
        return 1
    if unknown := set(arguments.features) - set(known):
        shutil.rmtree(directory)
        parser.error(f"the suite has no feature {', '.join(sorted(unknown))}: choose from {', '.join(sorted(known))}")

    environment = suite_environment(arguments.store, arguments.slow)
    version = runpy.run_path(str(suite / "patroni/version.py"))["__version__"]
    print("The suite of Patroni", version, flush=True)
    python = output_of("venv.sh", "behave") / "python"
    run = Run(suite, python, directory, environment, listed_steps("failure", version), listed_steps("race", version))
    run.directory.chmod(0o755)
    shutil.copyfile(arguments.executable, run.directory / "primacy")
    (run.directory / "primacy").chmod(0o755)
    features = dict.fromkeys(arguments.features or known)
    with ThreadPoolExecutor(arguments.jobs) as pool:
        by_feature = dict(zip(features, pool.map(lambda feature: test(run, feature), features), strict=True))
    results = [result for of_feature in by_feature.values() for result in of_feature]
    print(f"Scenarios on {arguments.store}: {summary(results)}")
    failures = [failure(run, feature, found) for feature, found in by_feature.items() if has_failed(found)]
    if failures and not (arguments.rerun and flaky.are_flaky(failures)):
        (run.directory / "primacy").unlink()
        return 1
    shutil.rmtree(run.directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
