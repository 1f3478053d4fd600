#!/bin/bash
# Writes the files that every package contains below ROOT, in Debian's layout:
#
#     scripts/stage.sh EXECUTABLE ROOT
#
# For another architecture, set EMULATOR and STRIP.
set -euo pipefail
executable=$(realpath "${1:?which executable?}")
root=$(realpath --canonicalize-missing "${2:?into which directory?}")
cd "$(dirname "$0")/.."

install -d "$root"/usr/{bin,lib/systemd/system} "$root"/usr/share/{man/man1,doc/primacy,primacy,fish/vendor_completions.d} \
    "$root"/usr/share/{bash-completion/completions,zsh/vendor-completions} "$root/etc/primacy"

install --strip --strip-program "${STRIP:-strip}" "$executable" "$root/usr/bin/primacy"
primacy=(${EMULATOR:+"$EMULATOR"} "$root/usr/bin/primacy")
"${primacy[@]}" man "$root/usr/share/man/man1"
# Derive the program names from the manual pages. Pages of subcommands have a dash in their names.
programs=()
for page in "$root"/usr/share/man/man1/*.1; do
    program=$(basename "$page" .1)
    [[ $program == *-* || $program == primacy ]] || programs+=("$program")
done
for program in "${programs[@]}"; do
    ln -s primacy "$root/usr/bin/$program"
done
gzip -9n "$root"/usr/share/man/man1/*
for program in primacy "${programs[@]}"; do
    "${primacy[@]}" completions bash "$program" > "$root/usr/share/bash-completion/completions/$program"
    "${primacy[@]}" completions zsh "$program" > "$root/usr/share/zsh/vendor-completions/_$program"
    "${primacy[@]}" completions fish "$program" > "$root/usr/share/fish/vendor_completions.d/$program.fish"
done

scripts/units.sh "$root/usr/lib/systemd/system"
install -D -m 644 packaging/systemd/primacy.sysusers "$root/usr/lib/sysusers.d/primacy.conf"
install -m 644 packaging/{primacy,router,witness}.sample.yml "$root/usr/share/primacy"
install -m 755 packaging/link-patroni "$root/usr/share/primacy"
cp -r packaging/{ansible,samples} "$root/usr/share/primacy"
install -m 644 LICENSE-APACHE LICENSE-MIT "$root/usr/share/doc/primacy"
scripts/licenses.py > "$root/usr/share/doc/primacy/THIRD-PARTY-LICENSES"
gzip -9nc CHANGELOG.md > "$root/usr/share/doc/primacy/CHANGELOG.md.gz"
# The pages keep their relative paths, so that their links work.
install -d "$root/usr/share/doc/primacy/manual"
cp -r --parents {README,CHANGELOG,SECURITY}.md docs/{SUMMARY.md,operate,reference,images,develop/benchmarks.md} "$root/usr/share/doc/primacy/manual"
chmod -R u=rwX,go=rX "$root"
