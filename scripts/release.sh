#!/bin/bash
# Builds the executable of a released commit, and prints its path. Later runs reuse the executable.
#
#     scripts/release.sh COMMIT
set -euo pipefail
cd "$(dirname "$0")/.."

commit=${1:?which commit?}
root=/var/tmp/primacy-test-releases
executable=$root/$commit/primacy
if [[ ! -x $executable ]]; then
    mkdir -p "$root"
    exec 9> "$root/lock"
    flock 9
fi
if [[ ! -x $executable ]]; then
    if ! git cat-file -e "$commit^{commit}"; then
        echo "this clone lacks the released commit $commit: run 'git fetch --unshallow', then try again" >&2
        exit 1
    fi
    rm -rf "$root/source"
    mkdir "$root/source"
    # The releases share a target directory. With the commit's times, cargo would take the previous release's crates for current.
    git archive "$commit" | tar --extract --touch --directory "$root/source"
    CARGO_INCREMENTAL=0 scripts/cargo.sh build --locked --manifest-path "$root/source/Cargo.toml" --target-dir "$root/target" \
        --package primacy --bin primacy >&2
    # Rename last, so that a failure leaves no partial executable.
    install -D "$root/target/debug/primacy" "$executable.new"
    mv "$executable.new" "$executable"
    rm -rf "$root/source"
fi
echo "$executable"
