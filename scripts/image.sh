#!/bin/bash
# Builds the container image `primacy`:
#
#     [PG=17] [DEBIAN=13] [PACKAGE=FILE] scripts/image.sh podman build [OPTION...]
#
# With a Debian package in PACKAGE, it compiles nothing.
set -euo pipefail
cd "$(dirname "$0")/.."
: "${1:?which command builds images?}"

context=.
if [[ ${PACKAGE:-} ]]; then
    context=$(mktemp -d)
    trap 'rm -rf "$context"' EXIT
    cp "$PACKAGE" "$context/primacy.deb"
fi
"$@" --file "$PWD/packaging/Containerfile" --tag primacy ${PG:+"--build-arg=PG=$PG"} ${DEBIAN:+"--build-arg=DEBIAN=$DEBIAN"} \
    ${PACKAGE:+--build-arg=ORIGIN=prebuilt} "$context"
