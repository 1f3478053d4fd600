#!/bin/bash
# Builds the Debian package:
#
#     scripts/deb.sh [DIRECTORY [ROOT DEPENDS]]
#
# Prints the package's path, by default below target/deb. The build is reproducible. The package runs on this Debian release and later ones.
# With ROOT, builds nothing, and packs the files that scripts/stage.sh has written there. DEPENDS is the field of that name.
set -euo pipefail
cd "$(dirname "$0")/.."
directory=${1:-target/deb}
staged=${2:-}
depends=${3:-}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
root=$work/root
if [[ $staged ]]; then
    cp -a "$staged" "$root"
else
    scripts/cargo.sh build --release --locked --bin primacy >&2
    scripts/stage.sh target/release/primacy "$root"
fi
primacy=$root/usr/bin/primacy
install -d "$root/DEBIAN"
install -D -m 755 -t "$root/usr/share/patroni" packaging/debian/pg_{create,clone}cluster_patroni
install -m 755 packaging/debian/pg_createconfig_patroni "$root/usr/bin"
install -D -m 644 packaging/debian/needrestart.conf "$root/etc/needrestart/conf.d/primacy.conf"
echo /etc/needrestart/conf.d/primacy.conf > "$root/DEBIAN/conffiles"
# For postinst.
install -D -m 644 -t "$root/usr/share/primacy/units" "$root"/usr/lib/systemd/system/patroni*.service
install -m 644 packaging/debian/copyright "$root/usr/share/doc/primacy/copyright"
# That file contains one license, and refers to Debian's copy of the other.
rm "$root"/usr/share/doc/primacy/LICENSE-{APACHE,MIT}

SOURCE_DATE_EPOCH=$(git log -1 --format=%ct 2>/dev/null || stat -c %Y CHANGELOG.md)
export SOURCE_DATE_EPOCH
version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml)
# Debian's tools read a changelog of this form only.
maintainer=$(sed -n 's/^Maintainer: //p' packaging/debian/control.in)
printf 'primacy (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.gz.\n\n -- %s  %s\n' "$version" "$maintainer" \
    "$(LC_ALL=C date --utc --rfc-email --date "@$SOURCE_DATE_EPOCH")" |
    gzip -9n > "$root/usr/share/doc/primacy/changelog.gz"
architecture=${DEB_HOST_ARCH:-$(dpkg --print-architecture)}
# dpkg-shlibdeps requires debian/control.
mkdir "$work/debian"
printf 'Source: primacy\n\nPackage: primacy\nArchitecture: any\n' > "$work/debian/control"
[[ $depends ]] || depends=$(cd "$work" && dpkg-shlibdeps -O "$primacy" | sed -n 's/^shlibs:Depends=//p')
size=$(du -sk --exclude DEBIAN "$root" | cut -f 1)
sed -e "s|@VERSION@|$version|" -e "s|@ARCHITECTURE@|$architecture|" -e "s#@DEPENDS@#$depends#" -e "s|@SIZE@|$size|" \
    packaging/debian/control.in > "$root/DEBIAN/control"
install -m 755 packaging/debian/{postinst,prerm,postrm} "$root/DEBIAN"
chmod -R u=rwX,go=rX "$root"

mkdir -p "$directory"
package=$directory/primacy_${version}_$architecture.deb
dpkg-deb --root-owner-group -Zxz --build "$root" "$package" >&2
echo "$package"
