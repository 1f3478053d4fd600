#!/bin/bash
# Adopts a server of Debian on isolated machines with systemd, joins two hosts that have Debian's service too, and reboots each host:
#
#     scripts/test-deb-reboot.sh "$(scripts/deb.sh)"
#
# Needs root, namespaces, and cgroup v2. The installations affect only a temporary directory.
set -euo pipefail
cd "$(dirname "$0")/.."
package=$(realpath "${1:?which package?}")
# shellcheck source=scripts/machines.sh
. scripts/machines.sh
export ADDRESSES=''
hosts=(pg1 pg2 pg3) data=/var/lib/postgresql/$major/main etc=/etc/postgresql/$major/main rows=0

query() {
    on "$1" timeout 20 setpriv --reuid postgres psql -h /run/postgresql -U postgres -XAtqc "$2"
}
holds() {
    [[ $(query "$1" "SELECT $2") == t ]]
}
reboot() {
    power_off "$1" "$2"
    power_on "$1" "1${1#pg}"
}
find_leader() {
    for leader in "${hosts[@]}"; do
        holds "$leader" "count(*) = 2 AND bool_or(sync_state = 'sync') FROM pg_stat_replication WHERE state = 'streaming'" && return
    done
    return 1
}
commit() {
    query "$1" "INSERT INTO ledger VALUES ($((++rows)))"
}
# Commits a row, and waits until each host has all rows, in a server of its agent.
whole() {
    local host
    wait_for 120 "a leader with two standbys" find_leader
    commit "$leader"
    for host in "${hosts[@]}"; do
        wait_for 60 "$host to have $rows rows" holds "$host" "count(*) = $rows FROM ledger"
        inside grep -q primacy.service "/proc/$(postmaster)/cgroup" || fail "another service runs PostgreSQL on $host"
    done
}
postmaster() {
    head -n 1 "$root$data/postmaster.pid"
}
join_cluster() {
    on pg1 primacy invite --address "10.0.0.1${1#pg}" | on "$1" primacy join
}
check_names() {
    [[ $(on pg1 primacy check) == *"$1"* ]]
}

say "three hosts with Debian's $major/main: a primary, its standby, and an unused server"
start_network
for host in "${hosts[@]}"; do
    power_on "$host" "1${host#pg}"
    install -m 644 "$package" "$root/primacy.deb"
    inside sh -ec "dpkg --force-unsafe-io -i /primacy.deb
        pg_createcluster $major main --locale C.UTF-8 -o 'listen_addresses=*' -- --no-sync
        echo 'host replication postgres 10.0.0.12/32 trust' >> $etc/pg_hba.conf" > /dev/null
done
on pg1 systemctl start "postgresql@$major-main"
query pg1 'CREATE TABLE ledger (id int)'
on pg2 sh -ec "rm -r $data; runuser -u postgres -- pg_basebackup -h 10.0.0.11 -D $data -R -c fast --no-sync; systemctl start postgresql@$major-main"
on pg3 mv "$data" "$data.old"

say "the primary is adopted, and the others join"
on pg1 primacy init shop --adopt --address 10.0.0.11 --new-certificate --force
on pg1 primacy edit-config -q --force -s ttl=30 -s retry_timeout=10
join_cluster pg2
join_cluster pg3
whole
[[ $(inside systemctl show --property OOMPolicy --value primacy) == continue ]] || fail "the loss of one backend would stop the service"

for signal in RTMIN+4 KILL; do
    for host in "${hosts[@]}"; do
        say "$host reboots after SIG$signal, while $leader leads"
        reboot "$host" "$signal"
        whole
        [[ $(on "$host" journalctl -u primacy) != *'restarting it with'* ]] || fail "Debian's service has started the data of $host"
    done
done
wait_for 90 "check to pass" on pg1 primacy check

say "Debian's service is enabled again on the leader $leader, and starts the data before the agent after a power cut"
first=$leader
on "$first" primacy edit-config -q --force -s ttl=120 -s primary_silence_timeout=0
inside sh -ec "echo auto > $etc/start.conf; mv $etc/pg_ctl.conf.before-primacy $etc/pg_ctl.conf
    rm /etc/systemd/system/postgresql@$major-main.service.d/primacy.conf; systemctl disable primacy"
wait_for 60 "check to name the service" check_names "postgresql@$major-main.service"
wait_for 30 "the agent to have the settings" on "$first" grep -q primary_silence_timeout "$data/patroni.dynamic.json"
# The manual's lines for sudo.
mkdir "$root/etc/systemd/system/primacy.service.d"
sed -n '/^\[Service\]/,/^SystemCall/p' docs/operate/install.md > "$root/etc/systemd/system/primacy.service.d/sudo.conf"
reboot "$first" KILL
holds "$first" "current_setting('config_file') = '$etc/postgresql.conf'" || fail "Debian's service has not started the data"
commit "$first"
inside systemctl start primacy
whole
[[ $leader == "$first" ]] || fail "the leader has changed"
use_machine "$first"
inside grep -q 'NoNewPrivs:.0' "/proc/$(postmaster)/status" || fail "PostgreSQL could not use sudo"
say "passed"
