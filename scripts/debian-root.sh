#!/bin/bash
# Creates a Debian 11, 12, or 13 root file system with PostgreSQL and systemd, for package tests:
#
#     scripts/debian-root.sh [RELEASE [DIRECTORY]]
#
# Prints the directory. Later runs reuse it, so do not write to it. Needs root.
set -euo pipefail

release=${1:-12}
root=${2:-/var/tmp/primacy-test-debian-$release}
case $release in
    11) suite=bullseye major=13 ;;
    12) suite=bookworm major=15 ;;
    13) suite=trixie major=17 ;;
    *) echo "the release must be 11, 12, or 13, not $release" >&2; exit 1 ;;
esac
if [[ -e $root.complete ]]; then
    echo "$root"
    exit
fi
if [[ -e $root ]]; then
    echo "$root is there, but incomplete: remove it, then try again" >&2
    exit 1
fi
mirror=$("$(dirname "$0")/mirror.sh")
work=$(mktemp -d "$root.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT
{
    debootstrap --variant=minbase --include=systemd,systemd-sysv,dbus,procps,iproute2,postgresql-common \
        "$suite" "$work" "$mirror"
    # Prevent the creation of Debian's default cluster.
    mkdir -p "$work/etc/postgresql-common/createcluster.d"
    echo 'create_main_cluster = false' > "$work/etc/postgresql-common/createcluster.d/primacy.conf"
    chroot "$work" env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends "postgresql-$major"
    rm -rf "$work"/var/cache/apt/archives/*.deb
} >&2
chmod 755 "$work"
mv "$work" "$root"
touch "$root.complete"
echo "$root"
