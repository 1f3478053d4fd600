#!/bin/bash
# Runs cargo, even if ~/.cargo/bin is not in PATH. Under sudo, runs it as the calling user, who owns the toolchain and the target directory.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
if [[ $(id -u) == 0 && -n ${SUDO_USER:-} && $SUDO_USER != root && $(stat -c %U "$here") == "$SUDO_USER" ]]; then
    exec sudo -u "$SUDO_USER" -H "$here/cargo.sh" "$@"
fi
command -v cargo >/dev/null || PATH="$HOME/.cargo/bin:$PATH"
exec cargo "$@"
