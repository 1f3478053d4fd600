#!/bin/bash
# Copies Patroni's source to DIRECTORY, and changes its acceptance suite to start bin/patroni and bin/patronictl.
#
#     scripts/patroni-suite.sh DIRECTORY [CHECKOUT]
#
# Without CHECKOUT, the source is that of Debian trixie. Later runs reuse the download.
set -euo pipefail

target=${1:?which directory?}
source=${2:-/var/tmp/primacy-test-patroni-source-trixie}
umask 022
if [[ $# == 1 ]]; then
    exec 9> "$source.lock"
    flock 9
fi
if [[ $# == 1 && ! -e $source ]]; then
    mirror=$("$(dirname "$0")/mirror.sh")
    work=$(mktemp -d -p /var/tmp)
    trap 'rm -rf "$work"' EXIT
    mkdir -p "$work/lists/partial" "$work/source"
    echo "deb-src [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" > "$work/sources"
    : > "$work/status"
    # Use a separate apt state, so that this system's package lists do not change.
    apt=(apt-get -q -o "Dir::State::Lists=$work/lists" -o "Dir::State::Status=$work/status"
        -o "Dir::Etc::SourceList=$work/sources" -o Dir::Etc::SourceParts=/dev/null
        -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= -o APT::Sandbox::User=root -o Debug::NoLocking=1)
    (cd "$work" && "${apt[@]}" update && "${apt[@]}" source --tar-only patroni) >&2
    tar --extract --no-same-owner --strip-components 1 --directory "$work/source" --file "$work"/patroni_*.orig.tar.gz
    mv "$work/source" "$source"
fi
if [[ ! -e $source/features/environment.py ]]; then
    echo "$source is not a checkout of Patroni, because it has no features/environment.py" >&2
    exit 1
fi
mkdir -p "$target"
cp -R "$source/features" "$source/patroni" "$source"/*.py "$source"/*.yml "$target"

# Replaces a text, and fails if it is missing: the suite would then test Patroni itself, and pass.
replace() {
    sed -z -i.before "s|$2|$3|" "$target/features/$1"
    if cmp --silent "$target/features/$1"{,.before}; then
        echo "features/$1 of this version of Patroni does not contain \"$2\": adapt $0" >&2
        exit 1
    fi
    rm "$target/features/$1.before"
}
coverage="sys.executable, '-m', 'coverage', 'run',\s*'--source=patroni', '-p'"
replace environment.py "$coverage, 'patroni.py'" "'bin/patroni'"
replace steps/patroni_api.py "\[$coverage\] + shlex.split(cmd)" "['bin/patronictl'] + shlex.split(cmd)[1:]"
# This scenario leaves a primary without its agent, for a split brain that the next one repairs. Only a forced failover creates that.
replace basic_replication.feature 'I run patronictl.py resume batman' \
    '&\n    And I run patronictl.py failover batman --candidate postgres-2 --force'
