#!/bin/bash
# Unpacks a program for tests from another Debian release, without installing it:
#
#     scripts/program.sh NAME [DIRECTORY]
#
# Prints the program's path. The programs need only the C library of Debian 12 or later. Later runs reuse DIRECTORY.
# Debian lacks the Kubernetes control plane, so micromamba fetches it from conda-forge.
set -euo pipefail

name=${1:?which program?} file= directory=
case $name in
    # Debian 12 has no Consul at all.
    consul) suite=bullseye package=consul ;;
    # 3.3.25, the release in Ubuntu 22.04.
    etcd) suite=bullseye package=etcd-server ;;
    etcd-3.5) suite=unstable package=etcd-server file=usr/bin/etcd directory=$name ;;
    # The version in Debian 12 supports neither etcd's v3 API nor the agents' REST API.
    vip-manager) suite=trixie package=vip-manager2 ;;
    # A library: the path is for CLASSPATH. From 42.7.7 on, the driver sends BEGIN as a request of its own; Debian 12 has 42.5.
    pgjdbc) suite=trixie package=libpostgresql-jdbc-java file=usr/share/java/postgresql.jar ;;
    kube-apiserver | kube-controller-manager) suite='' package=kubernetes-server version=1.34.3 ;;
    # A library from npm: the path is for NODE_PATH. npm writes the lock file last.
    node-postgres)
        if ! node -e 'process.exit(parseInt(process.versions.node) >= 26 ? 0 : 1)' 2> /dev/null; then
            echo "Node.js is missing or too old: install version 26 or newer with npm (https://nodejs.org/en/download), then try again." >&2
            exit 1
        fi
        # A test needs this postgres.js, which reports success before the commit. Its latest release waits.
        packages=(pg@8.23.1 knex@3.3.0 postgres@3.4.7)
        root=${2:-/var/tmp/primacy-test-node-postgres-$(cksum <<< "${packages[*]}" | cut -d ' ' -f 1)}
        [[ -e $root/node_modules/.package-lock.json ]] || npm install --ignore-scripts --prefix "$root" "${packages[@]}" >&2
        echo "$root/node_modules"
        exit
        ;;
    *) echo "no Debian suite is known to have $name" >&2; exit 1 ;;
esac
root=${2:-/var/tmp/primacy-test-${directory:-$package}}
program=$root/${file:-usr/bin/$name}
if [[ ! -e $program && ! $suite ]]; then
    if ! command -v micromamba > /dev/null; then
        echo "the tests of Kubernetes need micromamba, which installs $package from conda-forge" >&2
        exit 1
    fi
    work=$(mktemp -d -p "$(dirname "$root")")
    trap 'rm -rf "$work"' EXIT
    micromamba create --yes --prefix "$work/all" --override-channels --channel conda-forge "$package=$version" >&2
    # The other programs are 300 MB more.
    install -D -t "$work/root/usr/bin" "$work"/all/bin/kube-{apiserver,controller-manager}
    chmod -R a+rX "$work/root"
    rm -rf "$root"
    mv "$work/root" "$root"
elif [[ ! -e $program ]]; then
    mirror=$("$(dirname "$0")/mirror.sh")
    work=$(mktemp -d -p "$(dirname "$root")")
    trap 'rm -rf "$work"' EXIT
    mkdir -p "$work"/lists/partial
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" > "$work/sources"
    : > "$work/status"
    # Use a separate apt state, so that this system's package lists do not change.
    apt=(apt-get -q -o "Dir::State::Lists=$work/lists" -o "Dir::State::Status=$work/status"
        -o "Dir::Etc::SourceList=$work/sources" -o Dir::Etc::SourceParts=/dev/null
        -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= -o APT::Sandbox::User=root -o Debug::NoLocking=1)
    (cd "$work" && "${apt[@]}" update && "${apt[@]}" download "$package") >&2
    dpkg-deb --extract "$work/$package"_*.deb "$work/root"
    chmod -R a+rX "$work/root"
    # Rename last, so that a failure leaves no partial installation.
    rm -rf "$root"
    mv "$work/root" "$root"
fi
echo "$program"
