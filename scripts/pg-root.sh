#!/bin/bash
# Unpacks PostgreSQL from another Debian release for tests, without changing this system's installation:
#
#     scripts/pg-root.sh 17 [DIRECTORY]
#     scripts/pg-root.sh pgbackrest [DIRECTORY]    # only the pgBackRest of Debian unstable; prints its path
#
# Downloads the packages and their dependencies, including the C library, into DIRECTORY, and patches the programs to use those libraries.
# Prints the directory for PRIMACY_TEST_PG_BIN. Later runs reuse DIRECTORY. An installed version needs no download.
# DIRECTORY/usr/bin also has that release's pgBackRest, because an older one does not know the version.
# No current Debian release has 12, 14, or 16, so they come from conda-forge.
set -euo pipefail

major=${1:?which major version?}
root=${2:-/var/tmp/primacy-test-pg-$major}
if [[ $# == 1 && -x /usr/lib/postgresql/$major/bin/initdb ]]; then
    echo "/usr/lib/postgresql/$major/bin"
    exit
fi
case $major in
    12 | 14 | 16) exec "$(dirname "$0")/conda.sh" "postgresql=$major" "$root" ;;
    13) suite=bullseye ;;
    15) suite=bookworm ;;
    17) suite=trixie ;;
    18) suite=forky ;;
    19 | pgbackrest) suite=unstable ;;
    *) echo "no Debian suite is known to have PostgreSQL $major" >&2; exit 1 ;;
esac
if [[ $major == pgbackrest ]]; then
    packages=(pgbackrest) result=$root/usr/bin/pgbackrest
    trial=("$result" version)
else
    packages=("postgresql-$major" pgbackrest) result=$root/usr/lib/postgresql/$major/bin
    trial=("$result/postgres" --version)
fi
if [[ -e $root/complete ]]; then
    echo "$result"
    exit
fi
if [[ -e $root ]]; then
    echo "$root is there, but incomplete: remove it, then try again" >&2
    exit 1
fi

mirror=$("$(dirname "$0")/mirror.sh")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work"/{lists/partial,archives/partial,own}
: > "$work/status"
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" > "$work/sources"
if [[ $major == 19 ]]; then
    sed -i 'p; s/ unstable / experimental /' "$work/sources"
    # With `libpq5/experimental`, apt would also take the C library from there.
    printf '%s\n' 'Package: libpq5' 'Pin: release a=experimental' 'Pin-Priority: 600' > "$work/preferences"
    # The programs run without these packages, whose dependencies in unstable often conflict.
    printf '%s\n' 'Package: omitted' 'Status: install ok installed' 'Version: 1' 'Architecture: all' \
        'Provides: locales, ssl-cert, debconf-2.0, postgresql-common (= 999), postgresql-client-common (= 999)' > "$work/status"
fi
# Use an empty apt state, so that apt downloads all dependencies.
apt=(apt-get -q -o "Dir::State::Lists=$work/lists" -o "Dir::State::Status=$work/status"
    -o "Dir::Etc::SourceList=$work/sources" -o Dir::Etc::SourceParts=- -o "Dir::Etc::Preferences=$work/preferences" -o Dir::Etc::PreferencesParts=-
    -o "Dir::Cache::Archives=$work/archives" -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache=
    -o APT::Sandbox::User=root -o Debug::NoLocking=1)
{
    "${apt[@]}" update
    "${apt[@]}" --yes --no-install-recommends --download-only install "${packages[@]}"
    # patchelf must run on this system, so it comes from this system's release.
    (cd "$work/own" && apt-get -q -o APT::Sandbox::User=root download patchelf)
} >&2

# Unpack into a temporary directory, so that a failure leaves no partial installation.
mkdir -p "$work/root"
for package in "$work"/archives/*.deb; do
    # Debian's / has lib as a link into usr; some packages still ship files below lib.
    dpkg-deb --fsys-tarfile "$package" | tar -x -C "$work/root" --keep-directory-symlink
done
dpkg-deb --extract "$work"/own/patchelf_*.deb "$work/own"

# Before Debian 12, the C library is outside of usr.
if [[ ! -e $work/root/usr/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2 ]]; then
    cp -a "$work/root/lib/x86_64-linux-gnu/." "$work/root/usr/lib/x86_64-linux-gnu/"
    # The JIT compiler would load libraries of this system, which need a later C library.
    rm "$work/root/usr/lib/postgresql/$major/lib/llvmjit.so"
fi
libraries=$root/usr/lib/x86_64-linux-gnu
for program in "$work/root/usr/lib/postgresql/$major/bin"/* "$work/root/usr/bin/pgbackrest"; do
    if "$work/own/usr/bin/patchelf" --print-interpreter "$program" >/dev/null 2>&1; then
        "$work/own/usr/bin/patchelf" --set-interpreter "$libraries/ld-linux-x86-64.so.2" \
            --force-rpath --set-rpath "$libraries" "$program"
    fi
done
chmod -R a+rX "$work/root"
mkdir -p "$(dirname "$root")"
mv "$work/root" "$root"
"${trial[@]}" >&2
touch "$root/complete"
echo "$result"
