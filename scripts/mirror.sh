#!/bin/bash
# Prints the address of the Debian archive that this system's apt uses, so that a local mirror serves the tests as well.
set -euo pipefail

archive() {
    apt-get indextargets --format '$(ORIGIN) $(LABEL) $(REPO_URI)' 'Created-By: Packages' |
        awk '$1 == "Debian" && $2 == "Debian" && !found { found = $3 } END { print found }'
}
found=$(archive)
if [[ -z $found && $(id -u) == 0 ]]; then
    # apt names its sources only after it has read them once.
    apt-get update -q >&2
    found=$(archive)
fi
if [[ -z $found ]]; then
    echo "the download needs Debian's archive, which apt does not know here. On Debian, run 'apt-get update'" >&2
    exit 1
fi
echo "$found"
