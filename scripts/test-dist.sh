#!/bin/bash
# Tests the files of a release on this system and on Debian 11:
#
#     scripts/test-dist.sh "$(scripts/dist.sh)"
#
# Needs root. The installations affect only a temporary directory.
set -euo pipefail
if [[ $(id -u) != 0 ]]; then
    echo "scripts/test-dist.sh makes namespaces and mounts: run it as root" >&2
    exit 1
fi
files=$(realpath "${1:?which directory?}")

# The test runs in namespaces of its own, so its mounts and processes end with it.
if [[ $$ != 1 ]]; then
    base=$("$(dirname "$0")/debian-root.sh" 11)
    work=$(mktemp -d)
    trap 'rm -rf --one-file-system "$work"' EXIT
    chmod 755 "$work"
    unshare --mount --pid --net --fork --kill-child --mount-proc "$0" "$files" "$base" "$work"
    exit
fi
base=$2 work=$3
cd "$work"
ip link set lo up
export LC_ALL=C.UTF-8 PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
deb=$(echo "$files"/*.deb) rpm=$(echo "$files"/*.rpm) archive=$(echo "$files"/*.tar.gz)

say() {
    echo "--- $*" >&2
}
fail() {
    [[ ! -e agent.log ]] || tail -n 40 agent.log >&2
    echo "FAILED: $*" >&2
    exit 1
}
# wait_for WHAT COMMAND...: until the command succeeds.
wait_for() {
    local end=$((SECONDS + 120))
    until "${@:2}" > seen 2>&1; do
        ((SECONDS < end)) || fail "waited in vain for $1; last seen: $(cat seen)"
        sleep 0.5
    done
}
# new_system NAME: mounts a new copy of Debian 11 at $root.
new_system() {
    root=$work/$1/root
    mkdir -p "$1"/{upper,work,root}
    mount -t overlay overlay -o "lowerdir=$base,upperdir=$work/$1/upper,workdir=$work/$1/work" "$root"
    mount -t proc proc "$root/proc"
    mount -t tmpfs -o mode=1777 tmpfs "$root/dev/shm"
}
inside() {
    chroot "$root" "$@"
}
# verify PREFIX: checks that an installation has the archive's executable under all names, and the licenses.
verify() {
    for name in primacy patroni patronictl; do
        cmp archive/bin/primacy "$1/bin/$name"
    done
    [[ -s $1/share/doc/primacy/manual/docs/operate/adopt.md ]] || fail "$1 lacks the manual"
    for project in tokio aws-lc-sys fiat-crypto PyYAML; do
        grep -q "$project" "$1/share/doc/primacy/THIRD-PARTY-LICENSES" || fail "$1 lacks the license of $project"
    done
}

say "checksums"
(cd "$files" && sha256sum --check --strict SHA256SUMS)
[[ $(wc -l < "$files/SHA256SUMS") == 3 ]] || fail "SHA256SUMS does not name three files"

say "the demo of the unpacked archive"
mkdir archive
tar --extract --file "$archive" --directory archive --strip-components 1
verify archive
archive/bin/primacy demo --scenario kill-node

say "the demo of the unpacked Debian package"
dpkg-deb --extract "$deb" deb
verify deb/usr
deb/usr/bin/primacy demo --scenario kill-node

say "Debian 11 installs the archive, and runs its demo"
new_system with-archive
inside tar --extract --gzip --directory /usr/local --strip-components 1 --no-overwrite-dir < "$archive"
inside systemd-sysusers /usr/local/lib/sysusers.d/primacy.conf
grep -q '^ExecStart=/usr/local/bin/primacy ' "$root/usr/local/lib/systemd/system/primacy.service" || fail "the service runs another program"
inside primacy demo --scenario kill-node

say "Debian 11 installs the Debian package"
new_system with-deb
cp "$deb" "$root/primacy.deb"
inside dpkg --install /primacy.deb
inside patronictl version

say "rpm installs the RPM package into a Debian 11 that has PostgreSQL in the place of PGDG's packages"
new_system with-rpm
mv "$root/usr/lib/postgresql/13" "$root/usr/pgsql-13"
# The database of rpm does not know the libraries of Debian.
rpm_inside=(rpm --root "$root" --dbpath /var/lib/rpm --nodeps)
"${rpm_inside[@]}" --install "$rpm"
"${rpm_inside[@]}" --verify primacy
verify "$root/usr"
inside id primacy
grep -qx 'ExecStart=/usr/bin/patroni /etc/patroni/patroni.yml' "$root/usr/lib/systemd/system/patroni.service" ||
    fail "the service patroni does not read the file that PGDG's service reads"
inside primacy demo --scenario kill-node

say "an agent without bin_dir creates a cluster, on a kernel without pidfd_open"
sed -e '/bin_dir/d; s/10\.0\.0\.11,//; s/10\.0\.0\.11/127.0.0.1/; s/partner_addrs: .*/partner_addrs: []/; s|/15/|/13/|' \
    -e 's/ttl: 30/ttl: 8/; s/loop_wait: 10/loop_wait: 2/; s/retry_timeout: 10/retry_timeout: 2/; s/CHANGE-ME[a-z-]*/secret/' \
    "$root/usr/share/primacy/primacy.sample.yml" > "$root/etc/primacy/primacy.yml"
start_agent() {
    strace --follow-forks --seccomp-bpf --output /dev/null --trace pidfd_open --inject pidfd_open:error=ENOSYS \
        chroot --userspec postgres:postgres "$root" env HOME=/var/lib/postgresql primacy agent /etc/primacy/primacy.yml >> agent.log 2>&1 &
    wait_for "a primary with an armed fence" is_fenced_primary
    agent=$(pgrep --parent $!)
}
is_fenced_primary() {
    local status
    status=$(curl --silent --fail --noproxy '*' --max-time 5 http://127.0.0.1:8008/primary) && [[ $status =~ \"fence\":\ ?\"armed\" ]]
}
has_no_server() {
    ! pgrep --exact postgres
}
start_agent

say "the agent freezes, and the fence ends its server"
kill -STOP "$agent"
wait_for "the end of the server" has_no_server
kill -KILL "$agent"

say "the next agent finds the programs for the existing data"
start_agent
kill -TERM "$agent"
wait

say "rpm removes the package, and keeps the configuration"
"${rpm_inside[@]}" --erase primacy
[[ ! -e $root/usr/bin/patroni && ! -e $root/usr/share/primacy && -e $root/etc/primacy/primacy.yml ]] || fail "the wrong files remain"
say "passed"
