#!/usr/bin/env python3
"""Prints the license notices of the code of others that the executable contains.

The notices come from the crates' own files, including those of C code inside a crate, and from packaging/licenses.
"""

import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
NOTICE = re.compile(r"(un)?licen[cs]e|copying|copyright|notice", re.IGNORECASE)
RULE = "=" * 79


def cargo(*arguments: str) -> str:
    command = [str(ROOT / "scripts/cargo.sh"), *arguments, "--locked"]
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout


def linked_crates() -> set[tuple[str, str]]:
    """Returns name and version of each crate in the executable. `cargo metadata` would add those that only tests enable."""
    tree = cargo("tree", "--package", "primacy", "--edges", "normal,no-proc-macro", "--prefix", "none", "--color", "never")
    return {(words[0], words[1].removeprefix("v")) for words in map(str.split, tree.splitlines())}


def notices_in(directory: Path) -> list[str]:
    """Returns the text of each file that has the name of a notice, or is in a directory with such a name."""
    files = (path for path in sorted(directory.rglob("*")) if path.is_file() and path.suffix != ".rs")
    notices = (path for path in files if any(map(NOTICE.match, path.relative_to(directory).parts)))
    return [path.read_text(encoding="utf-8", errors="replace") for path in notices]


def standard_notice(name: str, expression: str, authors: list[str]) -> str:
    """Returns the text of the license for a crate that names its license, but includes no text."""
    choices = re.split(r" OR |/", expression)
    if "Apache-2.0" in choices:
        return (ROOT / "LICENSE-APACHE").read_text(encoding="utf-8")
    if "MIT" in choices:
        text = (ROOT / "LICENSE-MIT").read_text(encoding="utf-8")
        return f"Copyright (c) {', '.join(authors) or f'The authors of {name}'}\n\n{text[text.index('Permission is') :]}"
    sys.exit(f"the crate {name} includes no text of its license '{expression}': add one to {Path(__file__).name}")


def main() -> None:
    users: defaultdict[str, list[str]] = defaultdict(list)
    linked = linked_crates()
    for crate in json.loads(cargo("metadata", "--format-version", "1"))["packages"]:
        name, version, expression = crate["name"], crate["version"], crate["license"] or ""
        if crate["source"] and (name, version) in linked:
            for text in notices_in(Path(crate["manifest_path"]).parent) or [standard_notice(name, expression, crate["authors"])]:
                users[text.strip()].append(f"{name} {version} ({expression})")
    for path in sorted((ROOT / "packaging/licenses").iterdir()):
        users[path.read_text(encoding="utf-8").strip()].append(path.name)
    users[(ROOT / "LICENSE-APACHE").read_text(encoding="utf-8").strip()].append("The Rust standard library (MIT OR Apache-2.0)")

    sections = ["Primacy contains code of these projects. Each text follows the names of the projects to which it applies.\n"]
    sections += ["\n".join([RULE, *dict.fromkeys(names), RULE, "", text, ""]) for text, names in users.items()]
    sys.stdout.buffer.write("\n".join(sections).encode())


if __name__ == "__main__":
    main()
