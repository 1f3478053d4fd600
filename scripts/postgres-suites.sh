#!/bin/bash
# Fetches PostgreSQL's regression and isolation suites from Debian's source package, and prints their directory. Later runs reuse it.
#
#     scripts/postgres-suites.sh 15
#
# The expected results differ between minor releases, so this needs the installed package of that major version, and its source.
set -euo pipefail

major=${1:?which major version?}
package=postgresql-$major
if [[ $major -lt 15 || ! -x /usr/lib/postgresql/$major/bin/postgres ]]; then
    echo "the suites need an installed package of PostgreSQL 15 or later" >&2
    exit 1
fi
version=$(dpkg-query --show --showformat '${source:Version}' "$package")
root=/var/tmp/primacy-test-postgres-suites-${version%%-*}
exec 9> "$root.lock"
flock 9
if [[ ! -e $root/complete ]]; then
    work=$root/work
    rm -rf "$root"
    mkdir -p "$work/lists/partial" "$work/source"
    # shellcheck disable=SC2016 # apt expands these fields.
    apt-get indextargets --format '$(ORIGIN) $(COMPONENT) $(REPO_URI) $(RELEASE)' 'Created-By: Packages' |
        awk '$1 == "Debian" && $2 == "main" { print "deb-src [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg]", $3, $4, $2 }' |
        sort -u > "$work/sources"
    : > "$work/status"
    # Use a separate apt state, so that this system's package lists do not change.
    apt=(apt-get -q -o "Dir::State::Lists=$work/lists" -o "Dir::State::Status=$work/status"
        -o "Dir::Etc::SourceList=$work/sources" -o Dir::Etc::SourceParts=/dev/null
        -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= -o APT::Sandbox::User=root -o Debug::NoLocking=1)
    # The package with the headers is only unpacked, because its installation would bring a second compiler.
    if ! (cd "$work" && "${apt[@]}" update && "${apt[@]}" source --tar-only "$package=$version" &&
        apt-get -q -o APT::Sandbox::User=root download "postgresql-server-dev-$major=$version") >&2; then
        echo "Debian's archive has no source of $package $version. Update that package" >&2
        exit 1
    fi
    tar --extract --no-same-owner --strip-components 1 --directory "$work/source" --file "$work/$package"_*.orig.tar.*2 \
        --wildcards '*/src/test/regress' '*/src/test/isolation'
    dpkg-deb --extract "$work"/postgresql-server-dev-*.deb "$work/headers"
    mv "$work/source/src/test/regress" "$work/source/src/test/isolation" "$root"

    # The regression suite loads these libraries from its own directory.
    gcc -shared -fPIC -w -D_GNU_SOURCE -I "$work/headers/usr/include/postgresql/$major/server" -o "$root/regress/regress.so" "$root/regress/regress.c"
    ln -s "/usr/lib/postgresql/$major/lib/"{autoinc,refint}.so "$root/regress"
    rm -rf "$work"
    chmod -R a+rX "$root"
    touch "$root/complete"
fi
echo "$root"
