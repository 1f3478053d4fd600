#!/bin/bash
# Replaces Debian's package of Patroni on two isolated machines with systemd, uses the cluster, and goes back:
#
#     scripts/test-deb-replace.sh "$(scripts/deb.sh)"
#
# Needs root, namespaces, and cgroup v2. The installations affect only a temporary directory.
set -euo pipefail
cd "$(dirname "$0")/.."
package=$(realpath "${1:?which package?}")
# The test compares our scripts with those of Patroni's package in this release.
DEBIAN=12
# shellcheck source=scripts/machines.sh
. scripts/machines.sh
export ADDRESSES='' DEBIAN_FRONTEND=noninteractive
unit=patroni@15-demo file=/etc/patroni/15-demo.yml

on() {
    use_machine "$1"
    inside "${@:2}"
}
control() {
    on pg1 patronictl -c "$file" "$@"
}
query() {
    on "$1" setpriv --reuid postgres psql -h /run/postgresql -U postgres -XAtqc "$2"
}
# has_all_rows LEADER STANDBY: commits a row, and waits until the standby has it, and all earlier ones.
has_all_rows() {
    wait_for 120 "$1 to accept a write" query "$1" 'CREATE TABLE IF NOT EXISTS ledger (i serial); INSERT INTO ledger DEFAULT VALUES'
    rows=$((${rows:-0} + 1))
    wait_for 120 "$2 to have $rows rows" query "$2" "SELECT 1 / (count(*) = $rows AND pg_is_in_recovery())::int FROM ledger"
}
switch_to() {
    control switchover --candidate "$1" --force | grep Successfully
}
configure() {
    on "pg$1" pg_createconfig_patroni --hostip="10.0.0.1$1" --network=10.0.0.0/24 --force 15 demo
}

say "two machines run Debian's Patroni, with the files of its pg_createconfig_patroni"
for name in pg1 pg2; do
    use_machine $name
    chroot "$root" apt-get install -q -y --no-install-recommends -o APT::Keep-Downloaded-Packages=true patroni python3-etcd etcd-server pgbackrest \
        > "$work/seen" 2>&1 || fail "Patroni was not installed: $(cat "$work/seen")"
    install -m 644 "$package" "$root/primacy.deb"
    echo 'etcd3: {host: "10.0.0.13:2379"}' > "$root/etc/patroni/dcs.yml"
    printf 'ETCD_%s_CLIENT_URLS=http://%s:2379\n' LISTEN 0.0.0.0 ADVERTISE 10.0.0.13 > "$root/etc/default/etcd"
    sed -i 's/ttl: 30/ttl: 20/; s/loop_wait: 10/loop_wait: 2/; s/retry_timeout: 10/retry_timeout: 5/' "$root/etc/patroni/config.yml.in"
    boot /lib/systemd/systemd
    wait_for 60 "$name to run" inside systemctl is-system-running
done
ip link add eth0 netns "$(< "$work/pg1/pid")" type veth peer eth0 netns "$(< "$work/pg2/pid")"
# The address of etcd.
on pg1 ip address add 10.0.0.13/32 dev lo
for number in 1 2; do
    on pg$number sh -ec "ip address add 10.0.0.1$number/24 dev eth0; ip link set eth0 up"
    configure $number
    inside systemctl start $unit
    wait_for 120 "PostgreSQL on pg$number" query pg$number SELECT
done
has_all_rows pg1 pg2

say "check runs before anything is installed"
on pg1 dpkg -x /primacy.deb /tmp/primacy
inside /tmp/primacy/usr/bin/primacy -c $file check > "$work/seen" || true
grep "Primacy on all members" "$work/seen" || fail "check says: $(cat "$work/seen")"

say "apt replaces the standby, and dpkg the former primary"
on pg2 sh -ec "systemctl stop $unit; apt-get install -q -y /primacy.deb; systemctl start $unit"
has_all_rows pg1 pg2
wait_for 60 "a switchover" switch_to pg2
has_all_rows pg2 pg1
on pg1 sh -ec "systemctl stop $unit; dpkg -i /primacy.deb; systemctl start $unit"
has_all_rows pg2 pg1
for number in 1 2; do
    [[ ! $(on pg$number dpkg --verify primacy) ]] || fail "files of the package are missing on pg$number"
    on pg$number cp $file /tmp/before.yml
    configure $number
    inside diff /tmp/before.yml $file
done

say "automation cannot remove Primacy"
on pg1 cp /usr/share/primacy/samples/apt-preferences /etc/apt/preferences.d/primacy
inside apt-get install -q -y patroni | grep "primacy is already the newest version"

say "the primary is killed. Its WAL has diverged and it has no password for pg_rewind, so it needs a new copy"
on pg1 ip link set eth0 down
query pg2 "CREATE TABLE lost (); SELECT pg_switch_wal()"
on pg2 sh -ec "systemctl kill --signal KILL $unit; systemctl stop $unit"
on pg1 ip link set eth0 up
wait_for 120 "a failover" query pg1 "CREATE TABLE successor ()"
on pg2 systemctl start $unit
wait_for 60 "the advice" inside sh -c "journalctl -u $unit | grep 'primacy reinit 15-demo pg2'"
control reinit 15-demo pg2 --force --wait | grep completed
has_all_rows pg1 pg2

say "a member without a configuration of PostgreSQL is copied"
on pg2 sh -ec "systemctl stop $unit; pg_dropcluster 15 demo; systemctl start $unit"
has_all_rows pg1 pg2

say "both members go back"
go_back() {
    on "$1" sh -ec "rm -f /etc/apt/preferences.d/primacy; systemctl stop $unit; apt-get install -q -y --no-install-recommends patroni; systemctl start $unit"
    [[ $(inside head -c 2 /usr/bin/patroni) == '#!' ]] || fail "$1 does not run Patroni"
}
go_back pg2
has_all_rows pg1 pg2
wait_for 60 "a switchover" switch_to pg2
go_back pg1
has_all_rows pg2 pg1
say passed
