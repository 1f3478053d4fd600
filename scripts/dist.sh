#!/bin/bash
# Builds what a release publishes for one architecture: a Debian package, an RPM package, an archive, and their checksums. All contain the
# same executable.
#
#     scripts/dist.sh [amd64|arm64 [DIRECTORY]]
#
# Prints the directory, by default target/dist/ARCHITECTURE. Needs x86-64, and micromamba for the old C library.
set -euo pipefail
cd "$(dirname "$0")/.."
architecture=${1:-amd64}
directory=$(realpath --canonicalize-missing "${2:-target/dist/$architecture}")

# The version in RHEL 8.
glibc=2.28
if [[ $(uname -m) != x86_64 ]]; then
    echo "these packages are built on x86-64 only: use 'make deb' or 'cargo install' here" >&2
    exit 1
fi

case $architecture in
    amd64) cpu=x86_64 platform=linux-64 ;;
    arm64) cpu=aarch64 platform=linux-aarch64 ;;
    *) echo "the architecture must be amd64 or arm64, not $architecture" >&2; exit 1 ;;
esac
triple=$cpu-unknown-linux-gnu
sysroot=$(dirname "$(scripts/conda.sh "sysroot_$platform=$glibc")")/$cpu-conda-linux-gnu/sysroot
if [[ $architecture == arm64 ]]; then
    RUSTC=$(scripts/rustc-arm64.sh)
    # The executable writes its own manual pages.
    export RUSTC EMULATOR=qemu-aarch64 QEMU_LD_PREFIX=/usr/aarch64-linux-gnu STRIP=aarch64-linux-gnu-strip
fi
# Without -B and -L, Debian's gcc finds this system's start files and libraries before those of the sysroot.
# Its libgcc_s.so.1 refers to a later glibc, but each host loads its own.
flags=()
for flag in "--sysroot=$sysroot" "-B$sysroot/usr/lib64" "-L$sysroot/usr/lib64" "-L$sysroot/lib64" -Wl,--allow-shlib-undefined; do
    flags+=("\"-Clink-arg=$flag\"")
done
# With --target, the flags do not apply to build scripts. Debian's compiler for arm64 may be older than the one that Cargo.toml names.
scripts/cargo.sh build --release --locked --ignore-rust-version --bin primacy --target "$triple" --target-dir target/portable \
    --config "target.$triple.linker = '$cpu-linux-gnu-gcc'" \
    --config "target.$triple.rustflags = [$(IFS=,; echo "${flags[*]}")]" \
    --config "env.CFLAGS_${triple//-/_} = '--sysroot=$sysroot'" >&2
executable=target/portable/$triple/release/primacy

needed=$(readelf --version-info "$executable" | sed -n 's/.* Name: GLIBC_\([^ ]*\) .*/\1/p' | sort --version-sort | tail -n 1)
if [[ ! $needed ]] || ! printf '%s\n' "$needed" "$glibc" | sort --version-sort --check=quiet; then
    echo "$executable needs glibc ${needed:-of an unknown version}, but may need at most $glibc. Is RUSTFLAGS or CFLAGS set?" >&2
    exit 1
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
scripts/stage.sh "$executable" "$work/root"
version=$(${EMULATOR:+"$EMULATOR"} "$executable" --version | cut -d ' ' -f 2)
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct 2> /dev/null || stat -c %Y CHANGELOG.md)
export SOURCE_DATE_EPOCH

# dpkg-shlibdeps would ask for glibc 2.34, in which the thread functions moved to the library that has them on this system.
DEB_HOST_ARCH=$architecture scripts/deb.sh "$work/packages" "$work/root" "libc6 (>= $glibc), libgcc-s1 | libgcc1" > /dev/null

# Only Debian's zsh reads vendor-completions.
mv "$work"/root/usr/share/zsh/{vendor-completions,site-functions}
rpmbuild -bb --quiet --target "$cpu" --define "_topdir $work/rpm" --define "_dbpath $work/rpm/db" --define "_rpmdir $work/packages" \
    --define "staged $work/root" --define "release_version $version" packaging/rpm/primacy.spec >&2

# The archive is made for /usr/local.
name=primacy-$version-linux-$cpu
mv "$work/root/usr" "$work/$name"
scripts/units.sh "$work/$name/lib/systemd/system" /usr/local/bin
tar --create --directory "$work" --sort name --mtime "@$SOURCE_DATE_EPOCH" --owner root:0 --group root:0 "$name" |
    gzip -9n > "$work/packages/$name.tar.gz"

(cd "$work/packages" && sha256sum primacy* > SHA256SUMS)
mkdir -p "$directory"
rm -f "$directory"/primacy[-_]*.{deb,rpm,tar.gz}
install -m 644 "$work"/packages/* "$directory"
echo "$directory"
