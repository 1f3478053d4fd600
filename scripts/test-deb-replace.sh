#!/bin/bash
# Replaces Patroni on three isolated machines with systemd, follows the package's manual for the everyday tasks, and goes back:
#
#     scripts/test-deb-replace.sh "$(scripts/deb.sh)" [--stay]
#
# With --stay, it stops after the migration, and keeps the machines until it is interrupted.
# Needs root, namespaces, and cgroup v2. The installations affect only a temporary directory.
set -euo pipefail
cd "$(dirname "$0")/.."
package=$(realpath "${1:?which package?}")
# The test compares our scripts with those of Patroni's package in this release.
DEBIAN=12
# shellcheck source=scripts/machines.sh
. scripts/machines.sh
export ADDRESSES='' DEBIAN_FRONTEND=noninteractive
# Debian's plain service, Debian's instance, and a unit file of the operator, as with pip.
declare -A units=([pg1]=patroni [pg2]=patroni@15-demo [pg3]=patroni)
declare -A files=([pg1]=/etc/patroni/config.yml [pg2]=/etc/patroni/15-demo.yml [pg3]=/etc/patroni.yml)
unit=${units[pg2]} file=${files[pg2]} data=/var/lib/postgresql/15/demo own_unit=/etc/systemd/system/patroni.service
link_patroni=/usr/share/primacy/link-patroni
dpkg-deb --raw-extract "$package" "$work/unpacked"

on() {
    use_machine "$1"
    inside "${@:2}"
}
control() {
    on pg1 patronictl -c "${files[pg1]}" "$@"
}
query() {
    on "$1" setpriv --reuid postgres psql -h /run/postgresql -U postgres -XAtqc "$2"
}
# has_all_rows LEADER STANDBY...: commits a row, and waits until each standby has it, and all earlier ones.
has_all_rows() {
    wait_for 120 "$1 to accept a write" query "$1" 'CREATE TABLE IF NOT EXISTS ledger (i serial); INSERT INTO ledger DEFAULT VALUES'
    rows=$((${rows:-0} + 1))
    local standby
    for standby in "${@:2}"; do
        wait_for 120 "$standby to have $rows rows" query "$standby" "SELECT 1 / (count(*) = $rows AND pg_is_in_recovery())::int FROM ledger"
    done
}
switch_to() {
    control switchover --candidate "$1" --force | grep Successfully
}
configure() {
    on "pg$1" pg_createconfig_patroni --hostip="10.0.0.1$1" --network=10.0.0.0/24 --force 15 demo
}
# block HOST PAGE TEXT: prints the first block of commands in that page of the package's manual that contains the text. The names of this
# cluster replace the examples.
block() {
    local service=${units[$1]} linked=${units[$1]} indent
    [[ $1 != pg3 ]] || linked+=" ${files[$1]}"
    awk -v RS= -v text="$3" '/^ *```sh|^    / && index($0, text) { print; found = 1; exit } END { exit !found }' \
        "$work/unpacked/usr/share/doc/primacy/manual/docs/operate/${2}.md" > "$work/block" || fail "${2}.md has no commands with '$3'"
    indent=$(sed 's/[^ ].*//; q' "$work/block")
    sed -E -e '/^ *```/d' -e "s/^$indent//; s,\./primacy_[^ ]*\.deb,/primacy.deb,; s,/var/lib/postgresql/shop/data,$data,g; s/ shop\b/ 15-demo/" \
        -e "s,/etc/patroni/config.yml,${files[$1]},; s/^(systemctl .*) patroni$/\1 $service/; s,link-patroni patroni,link-patroni $linked," \
        -e 's,https://chat.example.com,http://10.0.0.11:8065,' "$work/block"
}
# follow HOST PAGE TEXT: runs that block, and answers each question with yes.
follow() {
    local commands
    commands=$(block "$@")
    on "$1" env EDITOR=true bash -exc "$commands" < <(yes)
}
# refused PATTERN HOST COMMAND...
refused() {
    ! on "${@:2}" > "$work/seen" 2>&1 || fail "'${*:3}' has succeeded on $2: $(< "$work/seen")"
    grep -- "$1" "$work/seen" || fail "'${*:3}' says on $2: $(< "$work/seen")"
}
agent_of() {
    on "$1" systemctl show --property MainPID --value primacy
}
# has_new_agent HOST PID
has_new_agent() {
    on "$1" systemctl is-active primacy && [[ $(agent_of "$1") != "$2" ]]
}
has_logged() {
    on "$1" journalctl --unit "$2" --grep "$3" --quiet --no-pager
}
is_down() {
    ! on "$1" ps -f -C postgres,patroni
}

say "three machines run Debian's Patroni, with the files of its pg_createconfig_patroni"
start_network
mkdir "$work/backups"
for number in 1 2 3; do
    use_machine pg$number
    chroot "$root" apt-get install -q -y --no-install-recommends -o APT::Keep-Downloaded-Packages=true patroni python3-etcd etcd-server pgbackrest curl \
        > "$work/seen" 2>&1 || fail "Patroni was not installed: $(cat "$work/seen")"
    install -m 644 "$package" "$root/primacy.deb"
    echo 'etcd3: {host: "10.0.0.14:2379"}' > "$root/etc/patroni/dcs.yml"
    printf 'ETCD_%s_CLIENT_URLS=http://%s:2379\n' LISTEN 0.0.0.0 ADVERTISE 10.0.0.14 > "$root/etc/default/etcd"
    sed -i 's/ttl: 30/ttl: 20/; s/loop_wait: 10/loop_wait: 2/; s/retry_timeout: 10/retry_timeout: 5/' "$root/etc/patroni/config.yml.in"
    mount --bind "$work/backups" "$root/var/lib/pgbackrest"
    chroot "$root" chown postgres: /var/lib/pgbackrest
    printf '[global]\nrepo1-retention-full=2\nstart-fast=y\ncompress-type=lz4\n[15-demo]\npg1-path=%s\n' $data > "$root/etc/pgbackrest.conf"
    power_on pg$number 1$number
    # The address of etcd.
    [[ $number != 1 ]] || inside ip address add 10.0.0.14/32 dev lo
    configure $number
    [[ $number == 2 ]] || inside mv "$file" "${files[pg$number]}"
    [[ $number != 3 ]] || sed "s,/etc/patroni/config.yml,${files[pg3]}," "$root/lib/systemd/system/patroni.service" > "$root$own_unit"
    inside sh -ec "systemctl daemon-reload; systemctl reenable ${units[pg$number]}; systemctl start ${units[pg$number]}"
    wait_for 120 "PostgreSQL on pg$number" query pg$number SELECT
done
has_all_rows pg1 pg2 pg3

say "check runs before anything is installed"
on pg1 dpkg -x /primacy.deb /tmp/primacy
inside /tmp/primacy/usr/bin/primacy -c "${files[pg1]}" check > "$work/seen" || true
grep "Primacy on all members" "$work/seen" || fail "check says: $(cat "$work/seen")"

say "the guide replaces the standbys with apt, and the former primary with dpkg"
follow pg1 migrate primary_silence_timeout=0
on pg3 mv $own_unit /root
follow pg3 migrate 'tags: {nofailover'
has_all_rows pg1 pg3
follow pg3 migrate 'sed -i'
# The block for the remaining hosts is that of the first one, without its tags.
replace() {
    local commands
    commands=$(block "$1" migrate 'tags: {nofailover' | sed "1d; ${2:-}")
    on "$1" bash -exc "$commands"
}
replace pg2
has_all_rows pg1 pg2 pg3
wait_for 60 "a switchover" switch_to pg2
has_all_rows pg2 pg1
replace pg1 's/apt install -y/dpkg -i/'
has_all_rows pg2 pg1 pg3
for number in 1 2 3; do
    [[ ! $(on pg$number dpkg --verify primacy) ]] || fail "files of the package are missing on pg$number"
    on pg$number cp "${files[pg$number]}" /tmp/before.yml
    configure $number
    inside diff /tmp/before.yml "$file"
    [[ $number == 2 ]] || inside rm "$file"
done
wait_for 60 "a switchover" switch_to pg1
has_all_rows pg1 pg2 pg3
if [[ ${2:-} == --stay ]]; then
    for host in pg1 pg2 pg3; do
        echo "$host, formerly ${units[$host]} with ${files[$host]}: nsenter --target $(< "$work/$host/pid") --all bash"
    done
    wait
fi

say "automation cannot remove Primacy"
on pg1 apt-get install -q -y patroni | grep "primacy is already the newest version"

say "both service names reach one agent"
for host in pg3 pg2; do
    for name in primacy "${units[$host]}"; do
        on $host systemctl disable --now "$name"
        is_down $host || fail "'systemctl disable --now $name' has left processes on $host"
        refused inactive $host systemctl is-active "${units[$host]}"
        refused disabled $host systemctl is-enabled primacy
        on $host systemctl enable --now "$name"
        wait_for 60 "the agent of $host" has_new_agent $host 0
        inside sh -ec "systemctl is-active ${units[$host]}; systemctl is-enabled primacy"
        before=$(agent_of $host)
        on $host systemctl restart "$name"
        wait_for 60 "'systemctl restart $name'" has_new_agent $host "$before"
        on $host sh -ec "journalctl --rotate --vacuum-time 1us --quiet; systemctl reload $name"
        wait_for 30 "'systemctl reload $name'" has_logged $host primacy 'reload|changed'
    done
    before=$(agent_of $host)
    on $host kill -KILL "$before"
    wait_for 60 "systemd to restart the agent of $host" has_new_agent $host "$before"
    inside systemctl is-active "${units[$host]}"
    # The scripts of the host have the same rights and variables as under Patroni's name.
    properties=$(sed -n 's/=.*//p' packaging/systemd/hardening.conf | paste -s -d ,)
    diff <(inside systemctl show --property "$properties" primacy) <(inside systemctl show --property "$properties" patroni@other)
    for name in primacy primacy-backup; do
        inside systemctl show --property EnvironmentFiles $name | grep /etc/patroni
    done
done
has_all_rows pg1 pg2 pg3

say "the agents start at boot"
for number in 2 3; do
    power_off pg$number RTMIN+4
    power_on pg$number 1$number
done
has_all_rows pg1 pg2 pg3
on pg2 systemctl is-active "$unit"

say "change a setting, and a rolling restart"
on pg1 primacy edit-config --force -p archive_mode=on -p archive_command=/bin/true
follow pg1 runbook 'edit-config -p work_mem'
follow pg1 runbook 'primacy reload'
wait_for 60 "three pending restarts" on pg1 sh -c 'primacy list | grep -c "max_connections: 100->200" | grep -x 3'
follow pg1 runbook 'restart shop --rolling'
for host in pg1 pg2 pg3; do
    wait_for 60 "the new setting on $host" query $host "SELECT 1 / (current_setting('max_connections') = '200')::int"
done
on pg1 primacy edit-config --force -s synchronous_mode=false
wait_for 60 "a switchover" switch_to pg1
has_all_rows pg1 pg2 pg3

say "move the data, but never that of a running server"
for host in pg2 pg3; do
    on $host install -d -o postgres /srv/data /srv/wal
done
on pg1 primacy pause --wait
refused 'nothing was moved' pg3 bash -c "$(block pg3 runbook /srv/data/shop)"
refused 'nothing was moved' pg2 bash -c "$(block pg2 runbook /srv/wal/shop)"
for host in pg2 pg3; do
    [[ ! $(on $host find /srv/data /srv/wal -mindepth 1) ]] || fail "the files of a running server were moved on $host"
    on $host systemctl start primacy
done
wait_for 60 "the end of maintenance mode" on pg1 primacy resume --wait
follow pg3 runbook /srv/data/shop
follow pg2 runbook /srv/wal/shop
has_all_rows pg1 pg2 pg3
on pg3 test -e /srv/data/shop/postmaster.pid

say "notifications"
on pg1 systemd-run --quiet python3 -c "$(< scripts/manual_receiver.py)" 10.0.0.11 8065 /tmp/notifications
for host in pg1 pg2 pg3; do
    follow $host monitoring hooks/SECRET
    on $host grep -q SECRET "${files[$host]}"
    refused 'Permission denied' $host setpriv --reuid nobody --regid nogroup --clear-groups cat /etc/primacy/primacy.yml
done
wait_for 60 "the test messages" follow pg1 monitoring test-notification
for host in pg1 pg2 pg3; do
    on pg1 grep -q $host /tmp/notifications || fail "$host has sent no message"
done

say "backups with the timer, and a restore test"
follow pg1 backups 'backup enable'
wait_for 30 "archive_timeout" query pg1 "SELECT 1 / (current_setting('archive_timeout') = '1min')::int"
on pg1 primacy backup enable --daily "$(date --utc --date '70 seconds' +%R)"
for host in pg1 pg2 pg3; do
    on $host sh -ec 'cd /etc/systemd/system; mkdir primacy-backup.timer.d
        printf "[Timer]\nOnCalendar=*:*:0/10\nAccuracySec=1\n" > primacy-backup.timer.d/often.conf
        systemctl enable --now primacy-backup.timer'
done
wait_for 180 "the timer's backup" on pg1 sh -c 'primacy backup list | grep diff'
wait_for 120 "the timer's restore test" has_logged pg2 primacy-backup 'The test has passed'
for host in pg1 pg2 pg3; do
    on $host systemctl disable --now primacy-backup.timer
    wait_for 120 "the timer's command on $host" inside sh -c 'systemctl is-active primacy-backup | grep -x inactive'
done
follow pg3 backups 'primacy backup verify'
on pg1 primacy restore --to now --beside -- psql -XAtc 'SELECT count(*) FROM ledger' postgres | grep -x "$rows"

say "the console"
on pg3 systemctl start primacy-console
wait_for 30 "the console" has_logged pg3 primacy-console 'The console is at'

say "an upgrade of Primacy"
sed -i '/^Version:/s/$/+1/' "$work/unpacked/DEBIAN/control"
dpkg-deb -Znone --build "$work/unpacked" "$work/later.deb"
upgrade() {
    use_machine "$1"
    install -m 644 "$work/later.deb" "$root/primacy.deb"
    follow "$1" upgrade 'apt install'
    [[ $(on "$1" readlink "/proc/$(agent_of "$1")/exe") == /usr/bin/primacy ]] || fail "$1 runs the former agent"
}
upgrade pg3
upgrade pg2
has_all_rows pg1 pg2 pg3
wait_for 60 "a switchover" switch_to pg2
upgrade pg1
has_all_rows pg2 pg1 pg3

say "the primary is killed. Its WAL has diverged and it has no password for pg_rewind, so it needs a new copy"
on pg2 primacy edit-config --force -p archive_command=/bin/true
wait_for 30 "the end of archiving" query pg2 "SELECT 1 / (current_setting('archive_command') = '/bin/true')::int"
on pg2 ip link set eth0 down
query pg2 "CREATE TABLE lost (); SELECT pg_switch_wal()"
on pg2 sh -ec "systemctl kill --signal KILL primacy; systemctl stop $unit"
on pg2 ip link set eth0 up
on pg3 systemctl stop primacy
wait_for 120 "a failover" query pg1 "CREATE TABLE successor ()"
on pg3 systemctl start primacy
on pg2 systemctl start "$unit"
wait_for 60 "the advice" has_logged pg2 primacy 'primacy reinit 15-demo pg2'
control reinit 15-demo pg2 --force --wait | grep completed
has_all_rows pg1 pg2 pg3

say "a member without a configuration of PostgreSQL is copied"
on pg2 sh -ec "systemctl stop $unit; pg_dropcluster 15 demo; systemctl start $unit"
has_all_rows pg1 pg2

say "link-patroni changes nothing while the result would be ambiguous"
on pg2 $link_patroni "$unit" | grep already
refused 'is running' pg2 $link_patroni --undo
on pg2 sh -ec "systemctl stop primacy; $link_patroni --undo; systemctl start $unit"
refused 'is running' pg2 $link_patroni "$unit"
refused 'Assertion failed' pg2 systemctl restart primacy
refused "Add .-c $file" pg2 primacy check
on pg2 sh -ec "systemctl stop $unit; cp $file /etc/patroni/15-other.yml; systemctl enable patroni@15-other"
refused 'also has the service patroni@15-other' pg2 $link_patroni "$unit"
refused "$file, /etc/patroni/15-other.yml" pg2 primacy check
on pg2 sh -ec "systemctl disable patroni@15-other; rm /etc/patroni/15-other.yml; touch /etc/primacy/primacy.yml /etc/systemd/system/patroni@.service"
refused 'primacy.yml exists' pg2 $link_patroni "$unit"
on pg2 rm /etc/primacy/primacy.yml
refused 'would hide' pg2 $link_patroni "$unit"
on pg2 sh -ec 'mkdir -p /usr/local/lib/systemd/system; mv /etc/systemd/system/patroni@.service /usr/local/lib/systemd/system'
refused 'local/lib.* would hide' pg2 $link_patroni "$unit"
on pg2 rm /usr/local/lib/systemd/system/patroni@.service
refused 'does not exist' pg2 $link_patroni patroni
refused "Run 'link-patroni $unit'" pg2 $link_patroni patroni "$file"

say "the unit of the RPM names PGDG's file"
on pg2 sh -ec "systemctl disable $unit; cp -p $file /etc/patroni/patroni.yml
    $(sed -n '/^sed -i .*patroni.yml/,+1p' packaging/rpm/primacy.spec | sed 's, usr/, /usr/,')
    $link_patroni patroni; systemctl start patroni"
has_all_rows pg1 pg2
on pg2 sh -ec "[ /etc/primacy/primacy.yml -ef /etc/patroni/patroni.yml ]; systemctl stop primacy
    $link_patroni --undo; rm /etc/patroni/patroni.yml; $link_patroni $unit; systemctl enable --now primacy"
has_all_rows pg1 pg2

say "all members go back"
go_back() {
    local commands
    # The machines have only the packages that were installed before.
    commands=$(block "$1" migrate 'apt install -y patroni' | sed 's/apt install/& --no-install-recommends/')
    [[ $1 != pg3 ]] || commands=${commands/systemctl enable/"mv /root/patroni.service $own_unit; systemctl daemon-reload; systemctl enable"}
    on "$1" bash -exc "$commands"
    [[ $(inside head -c 2 /usr/bin/patroni) == '#!' ]] || fail "$1 does not run Patroni"
    inside systemctl is-enabled "${units[$1]}" | grep -x enabled
    ! inside grep -r link-patroni /etc/systemd || fail "$1 has files of link-patroni"
}
go_back pg3
go_back pg2
has_all_rows pg1 pg2 pg3
wait_for 60 "a switchover" switch_to pg2
go_back pg1
has_all_rows pg2 pg1 pg3
say passed
