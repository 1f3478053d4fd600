#!/bin/bash
# Prints a Rust compiler that has the standard library for arm64.
#
# That is the usual one after `rustup target add aarch64-unknown-linux-gnu`. Otherwise, this script unpacks the one of Debian unstable,
# without installing it. Later runs reuse it.
set -euo pipefail

PATH=$PATH:$HOME/.cargo/bin
if [[ -d $(rustc --print target-libdir --target aarch64-unknown-linux-gnu) ]]; then
    command -v rustc
    exit
fi
root=/var/tmp/primacy-rustc-arm64
if [[ ! -e $root/rustc ]]; then
    work=$(mktemp -d -p /var/tmp)
    trap 'rm -rf "$work"' EXIT
    mkdir -p "$work"/{lists/partial,archives/partial,root}
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $("$(dirname "$0")/mirror.sh") unstable main" > "$work/sources"
    # This system's programs link.
    printf '%s\n' 'Package: omitted' 'Status: install ok installed' 'Version: 1' 'Architecture: all' \
        'Provides: gcc, gcc-for-host, binutils (= 999), libc-dev' > "$work/status"
    apt=(apt-get -q -o "Dir::State::Lists=$work/lists" -o "Dir::State::Status=$work/status" -o "Dir::Cache::Archives=$work/archives"
        -o "Dir::Etc::SourceList=$work/sources" -o Dir::Etc::SourceParts=- -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache=
        -o APT::Architectures::=amd64 -o APT::Architectures::=arm64 -o APT::Sandbox::User=root -o Debug::NoLocking=1)
    {
        "${apt[@]}" update
        "${apt[@]}" --yes --no-install-recommends --download-only install rustc
        (cd "$work/archives" && "${apt[@]}" download libstd-rust-dev:arm64)
    } >&2
    for package in "$work"/archives/*.deb; do
        dpkg-deb --extract "$package" "$work/root"
    done
    # The compiler needs the C library of its own release.
    libraries=$root/usr/lib/x86_64-linux-gnu
    printf '#!/bin/sh\nexec %s "$@"\n' \
        "$libraries/ld-linux-x86-64.so.2 --library-path $libraries:$root/usr/lib $root/usr/bin/rustc --sysroot $root/usr" > "$work/root/rustc"
    chmod -R a+rX "$work/root"
    chmod +x "$work/root/rustc"
    rm -rf "$root"
    mv "$work/root" "$root"
fi
echo "$root/rustc"
