#!/usr/bin/env python3
"""Renders the manual with mdBook into target/book. Fails if a page is missing from the navigation, or a link leads nowhere."""

import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parent.parent
BOOK = ROOT / "target/book"
CONTENTS = ROOT / "docs/SUMMARY.md"
FOR_DEVELOPERS = {ROOT / "CONTRIBUTING.md", *ROOT.glob("docs/develop/*.md")} - {ROOT / "docs/develop/benchmarks.md"}


def render(work: Path) -> None:
    """Renders a copy of the pages, because mdBook would publish every other file beside the README too."""
    source = work / "src"
    shutil.copytree(ROOT / "docs", source / "docs")
    for page in ROOT.glob("*.md"):
        shutil.copy(page, source)
    for page in FOR_DEVELOPERS:
        (source / page.relative_to(ROOT)).unlink()
    for name in ("book.toml", "book.css"):
        shutil.move(source / "docs" / name, work)
    contents = CONTENTS.read_text() + "\n[All pages](SUMMARY.md)\n"
    (source / CONTENTS.name).write_text(contents.replace("](", "](docs/").replace("docs/../", ""))
    programs = subprocess.check_output([ROOT / "scripts/conda.sh", "mdbook=0.5"], text=True).strip()
    subprocess.run([Path(programs, "mdbook"), "build", "--dest-dir", BOOK, work], check=True)


def faults() -> Iterator[str]:
    pages = {path: path.read_text() for path in BOOK.resolve().rglob("*.html")}
    for source in sorted(set((ROOT / "docs").rglob("*.md")) - FOR_DEVELOPERS):
        if not (BOOK / source.relative_to(ROOT)).with_suffix(".html").exists():
            yield f"{source} is not in the navigation: add it to {CONTENTS}"
    for page, text in sorted(pages.items()):
        for link in re.findall(r'<(?:a|img)\b[^>]* (?:href|src)="([^"]*)"', text):
            url = urlsplit(unquote(link))
            target = (page.parent / url.path).resolve() if url.path else page
            has_anchor = not url.fragment or f'id="{url.fragment}"' in pages.get(target, "")
            if not url.scheme and not (target.exists() and has_anchor):
                yield f"{page}: the link {link} leads nowhere"


def main() -> None:
    try:
        with tempfile.TemporaryDirectory() as work:
            render(Path(work))
    except subprocess.CalledProcessError as error:
        # The program has printed the reason.
        sys.exit(error.returncode)
    if found := list(faults()):
        sys.exit("\n".join(found))
    print(BOOK / "index.html")


if __name__ == "__main__":
    main()
