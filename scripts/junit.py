"""Runs nextest, and reads its JUnit report."""

import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

SLOWEST = 20


@dataclass(frozen=True)
class Case:
    binary: str
    name: str
    seconds: float
    has_failed: bool
    output: str


def read(element: ElementTree.Element) -> Case:
    has_failed = any(child.tag in ("failure", "error") for child in element)
    output = "\n".join(element.findtext(stream, "") for stream in ("system-out", "system-err"))
    return Case(element.attrib["classname"], element.attrib["name"], float(element.get("time", 0)), has_failed, output)


def run(profile: str, options: list[str]) -> tuple[int, list[Case]]:
    """Returns nextest's exit status, and the tests that have run."""
    # In the target directory, a report of `sudo make test` would block the user's next one.
    with tempfile.TemporaryDirectory() as directory:
        config, report = Path(directory, "nextest.toml"), Path(directory, "junit.xml")
        config.write_text(f"[profile.{profile}.junit]\npath = '''{report}'''\n")
        nextest = subprocess.Popen(["cargo-nextest", "nextest", "run", f"--tool-config-file=report:{config}", *options])
        try:
            status = nextest.wait()
        except KeyboardInterrupt:
            # Ctrl-C has reached nextest too, and its tests need time to stop their servers.
            nextest.wait()
            raise
        return status, [read(element) for element in ElementTree.parse(report).iter("testcase")] if report.exists() else []


def print_slowest(cases: list[Case]) -> None:
    if len(cases) > 1:
        print("The slowest tests:")
        for case in sorted(cases, key=lambda case: -case.seconds)[:SLOWEST]:
            print(f"{case.seconds:8.1f} s  {case.binary} {case.name}")
