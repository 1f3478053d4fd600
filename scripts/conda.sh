#!/bin/bash
# Installs a package from conda-forge into a directory of its own, and prints the directory of its programs. Later runs reuse it.
#
#     scripts/conda.sh NAME=VERSION [DIRECTORY]
set -euo pipefail

package=${1:?which package?}
root=${2:-/var/tmp/primacy-test-${package/=/-}}
if [[ ! -e $root/complete ]]; then
    exec 9> "$root.lock"
    flock 9
fi
if [[ ! -e $root/complete ]]; then
    if ! command -v micromamba > /dev/null; then
        echo "$package comes from conda-forge: install micromamba (https://mamba.readthedocs.io), then try again" >&2
        exit 1
    fi
    # The programs contain the path of their directory, so it cannot be renamed afterwards.
    micromamba create --quiet --yes --prefix "$root" --override-channels --channel conda-forge "$package" >&2
    chmod -R a+rX "$root"
    touch "$root/complete"
fi
echo "$root/bin"
