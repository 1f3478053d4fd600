#!/bin/bash
# A program that this Debian does not have, to test with, from another release and without installing it:
#
#     scripts/program.sh NAME [DIRECTORY]
#
# Prints its path. The programs need nothing but the C library of any Debian since 12. What is there already is used again;
# remove DIRECTORY to be rid of it. No Debian has Kubernetes; its control plane comes from conda-forge, by micromamba.
set -euo pipefail

name=${1:?which program?}
case $name in
    # Debian 12 has no Consul at all.
    consul) suite=bullseye package=consul ;;
    # 3.3.25, the release in Ubuntu 22.04.
    etcd) suite=bullseye package=etcd-server ;;
    # Debian 12's own speaks etcd's second API only, and knows nothing of the agents' REST API.
    vip-manager) suite=trixie package=vip-manager2 ;;
    kube-apiserver | kube-controller-manager) suite='' package=kubernetes-server version=1.34.3 ;;
    *) echo "no Debian suite is known to have $name" >&2; exit 1 ;;
esac
root=${2:-/var/tmp/primacy-test-$package}
program=$root/usr/bin/$name
if [[ ! -x $program && ! $suite ]]; then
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
elif [[ ! -x $program ]]; then
    mirror=$("$(dirname "$0")/mirror.sh")
    work=$(mktemp -d -p "$(dirname "$root")")
    trap 'rm -rf "$work"' EXIT
    mkdir -p "$work"/lists/partial
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" > "$work/sources"
    : > "$work/status"
    # An apt of its own, which leaves this system's lists alone.
    apt=(apt-get -q -o "Dir::State::Lists=$work/lists" -o "Dir::State::Status=$work/status"
        -o "Dir::Etc::SourceList=$work/sources" -o Dir::Etc::SourceParts=/dev/null
        -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= -o APT::Sandbox::User=root -o Debug::NoLocking=1)
    (cd "$work" && "${apt[@]}" update && "${apt[@]}" download "$package") >&2
    dpkg-deb --extract "$work/$package"_*.deb "$work/root"
    chmod -R a+rX "$work/root"
    # In one step, so that what is in place is whole.
    rm -rf "$root"
    mv "$work/root" "$root"
fi
echo "$program"
