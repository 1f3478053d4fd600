#!/bin/bash
# Installs the linters of the Python scripts from PyPI, and prints their directory. Later runs reuse it.
set -euo pipefail

# Debian 12 has no ruff. Fixed versions keep new rules from failing an unchanged script.
ruff=0.17.5 mypy=2.4.1
root=/var/tmp/primacy-test-ruff-$ruff-mypy-$mypy
if [[ ! -e $root/complete ]]; then
    exec 9> "$root.lock"
    flock 9
    /usr/bin/python3 -m venv "$root"
    "$root/bin/pip" install --quiet --disable-pip-version-check "ruff==$ruff" "mypy==$mypy" >&2
    touch "$root/complete"
fi
echo "$root/bin"
