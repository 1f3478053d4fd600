#!/bin/bash
# Fetches Patroni's acceptance suite from Debian's source package, and prints its directory. Later runs reuse the directory.
#
# `source` in it is Patroni's source, changed to start bin/patroni and bin/patronictl. `venv` has behave and the suite's libraries.
set -euo pipefail

version=4.0.7
root=/var/tmp/primacy-test-patroni-suite-$version
exec 9> "$root.lock"
flock 9
if [[ ! -e $root/complete ]]; then
    mirror=$("$(dirname "$0")/mirror.sh")
    work=$root/apt
    rm -rf "$root"
    mkdir -p "$work/lists/partial" "$root/source"
    echo "deb-src [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" > "$work/sources"
    : > "$work/status"
    # Use a separate apt state, so that this system's package lists do not change.
    apt=(apt-get -q -o "Dir::State::Lists=$work/lists" -o "Dir::State::Status=$work/status"
        -o "Dir::Etc::SourceList=$work/sources" -o Dir::Etc::SourceParts=/dev/null
        -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= -o APT::Sandbox::User=root -o Debug::NoLocking=1)
    (cd "$work" && "${apt[@]}" update && "${apt[@]}" source --tar-only patroni) >&2
    tar --extract --no-same-owner --strip-components 1 --directory "$root/source" --file "$work/patroni_$version.orig.tar.gz"
    rm -rf "$work"

    coverage="sys.executable, '-m', 'coverage', 'run',\s*'--source=patroni', '-p'"
    sed -z -i "s|$coverage, 'patroni.py'|'bin/patroni'|" "$root/source/features/environment.py"
    sed -i "s|\[$coverage\] + shlex.split(cmd)|['bin/patronictl'] + shlex.split(cmd)[1:]|" "$root/source/features/steps/patroni_api.py"
    # This scenario leaves a primary without its agent, for a split brain that the next one repairs. Only a forced failover creates that.
    force='    And I run patronictl.py failover batman --candidate postgres-2 --force'
    sed -i "/I run patronictl.py resume batman/a\\$force" "$root/source/features/basic_replication.feature"

    # The system's Python, because the user postgres cannot run one in another user's home directory.
    /usr/bin/python3 -m venv "$root/venv"
    "$root/venv/bin/pip" install --quiet --disable-pip-version-check behave==1.2.6 psycopg2-binary \
        kazoo psutil py-consul python-dateutil python-etcd PyYAML urllib3 >&2
    chmod -R a+rX "$root"
    touch "$root/complete"
fi
echo "$root"
