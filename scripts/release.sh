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
    mkdir -p "$root/source" "$root/target"
    # Under sudo, cargo runs as the owner of this tree.
    [[ $(id -u) != 0 ]] || chown --recursive --reference . "$root/target"
    # The releases share a target directory. With the commit's times, cargo would take the previous release's crates for current.
    git archive "$commit" | tar --extract --touch --directory "$root/source"
    # The options are those of `make build`, so that cargo selects the same features. The variables are those of this tree's profile.
    CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_LTO=off scripts/cargo.sh build --locked --manifest-path "$root/source/Cargo.toml" --target-dir "$root/target" \
        --workspace --bin primacy --examples >&2
    # Rename last, so that a failure leaves no partial executable.
    install -D "$root/target/debug/primacy" "$executable.new"
    mv "$executable.new" "$executable"
    rm -rf "$root/source"
fi
echo "$executable"
