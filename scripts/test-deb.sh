#!/bin/bash
# Installs the package into an isolated Debian with systemd, and runs two clusters: one of `primacy init`, and one from the samples.
#
#     scripts/test-deb.sh "$(scripts/deb.sh)"
#
# Needs root, namespaces, and cgroup v2. The installation affects only a temporary directory.
set -euo pipefail
cd "$(dirname "$0")/.."
if [[ $(id -u) != 0 ]]; then
    echo "scripts/test-deb.sh makes namespaces and mounts: run it as root" >&2
    exit 1
fi
package=$(realpath "${1:?which package?}")
. scripts/machines.sh
use_machine one
export ADDRESSES="10.0.0.11/24 10.0.0.12/24 10.0.0.13/24"

chroot "$root" env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends pgbackrest needrestart > "$work/seen" 2>&1 ||
    fail "pgBackRest and needrestart were not installed: $(cat "$work/seen")"

say "a machine with systemd"
boot /lib/systemd/systemd
wait_for 60 "the system to run" inside systemctl is-system-running

say "the package is installed"
install -m 644 "$package" "$root/primacy.deb"
inside dpkg -i /primacy.deb
[[ $(inside primacy --version) == primacy\ * ]] || fail "primacy does not run"
[[ $(inside patroni --version) == patroni\ 5.0.* ]] || fail "patroni is not called by its name"
inside patronictl version > /dev/null
inside sh -ec 'for name in primacy patroni patronictl; do
    test -s /usr/share/man/man1/$name.1.gz
    bash -n /usr/share/bash-completion/completions/$name
done
systemd-analyze verify --man=no /usr/lib/systemd/system/pri*.service /usr/lib/systemd/system/patroni*.service
test -z "$(systemctl list-units --all --plain --no-legend "primacy*" "patroni*")"'

say "primacy init and join start the services: a member, a witness, and a router. The second member has a directory"
inside bash -ec 'echo repo1-retention-full=2 >> /etc/pgbackrest.conf
primacy init shop --address 10.0.0.11 --clients 10.0.0.0/24 --name one
second() { primacy invite --address 10.0.0.12 | primacy join --directory /srv/two --name two; }
second
systemd-run --unit two --uid postgres -p Type=notify -p KillMode=process -E PGBACKREST_CONFIG_PATH=/srv/two/pgbackrest primacy agent /srv/two/primacy.yml
second
primacy invite --address 10.0.0.13 --witness | primacy join
primacy invite --address 10.0.0.13 --router | primacy join
primacy backup enable --daily 03:00
systemctl is-active primacy-backup.timer
psql -U postgres -c "CREATE USER app PASSWORD \$\$secret\$\$"
primacy restore --to now --replace --force
systemctl start primacy-backup
[[ $(primacy backup list | grep -c full) == 2 ]]'
wait_for 60 "check to pass" inside primacy check

say "the console runs as a service, and survives a reload"
inside systemctl start primacy-console
wait_for 30 "the console" inside sh -c 'journalctl -u primacy-console | grep -q "The console is at"'
inside systemctl reload primacy-console
wait_for 30 "its reload" inside sh -c 'journalctl -u primacy-console | grep -q "were reloaded"'

say "after an update of a library, needrestart restarts the console, and defers the other services"
pids() {
    inside systemctl show --property MainPID --value "$@" | xargs
}
# The unit of the second member is not ours.
echo '$nrconf{override_rc}{qr(^two)} = 0;' > "$root/etc/needrestart/conf.d/two.conf"
before=$(pids primacy{,-router,-witness}) console=$(pids primacy-console)
inside sh -ec 'library=$(realpath /usr/lib/*/libgcc_s.so.1); cp -p $library $library.new; mv $library.new $library
needrestart -l -r a' > "$work/seen" 2>&1
[[ $(pids primacy{,-router,-witness}) == "$before" && $(pids primacy-console) != "$console" ]] || fail "$(< "$work/seen")"
[[ $(sed -n '/being deferred/,$p' "$work/seen" | grep -cE 'primacy(-router|-witness)?.service') == 3 ]] || fail "$(< "$work/seen")"
inside systemctl stop primacy-console

say "the router is replaced by a new process, and all keys are changed"
router=$(inside systemctl show --property MainPID --value primacy-router)
inside systemctl kill --kill-who=main -s USR2 primacy-router
wait_for 30 "the old router to end" inside test ! -e "/proc/$router"
[[ $(inside systemctl show --property NRestarts --value primacy-router) == 0 ]] || fail "systemd has restarted the router"
inside bash -ec 'systemctl is-active primacy-router
primacy pause --wait
primacy rekey --directory /srv/two
systemctl restart --no-block two
for host in "10.0.0.13 --witness" 10.0.0.11 "10.0.0.13 --router"; do
    primacy invite --directory /srv/two --address $host | primacy join --rekey
done'
wait_for 60 "the end of the pause" inside primacy resume --wait
wait_for 60 "check to pass" inside primacy check
inside psql -c SELECT "host=10.0.0.13 port=5000 user=app password=secret dbname=postgres sslmode=verify-full sslrootcert=/etc/primacy/tls/all.pem"
inside bash -ec 'systemctl stop two; systemctl disable --now primacy{,-router,-witness,-backup.timer}; rm -r /etc/primacy/* /var/lib/primacy-witness'

say "a server of Debian's service is adopted, and its unit leaves the new process alone"
inside bash -ec 'pg_createcluster $major own --start > /dev/null
systemctl is-active postgresql@$major-own
runuser -u postgres -- psql -qc "CREATE TABLE kept AS SELECT 42"
primacy init own --adopt --address 10.0.0.11 --force
postmaster=$(head -n 1 /var/lib/postgresql/$major/own/postmaster.pid)
grep -q primacy.service /proc/$postmaster/cgroup
systemctl restart postgresql postgresql@$major-own
if systemctl is-active postgresql@$major-own; then exit 1; fi
[[ $(primacy query -c "TABLE kept") == *42* && $(head -n 1 /var/lib/postgresql/$major/own/postmaster.pid) == "$postmaster" ]]
systemctl disable --now primacy primacy-backup.timer
pg_dropcluster $major own
rm -r /etc/primacy/*'

say "a cluster is started: one member by Patroni's names, one by ours"
# member NUMBER FILE PARTNERS
member() {
    sed -e "s/^name: .*/name: pg$1/" -e "s/CHANGE-ME[a-z-]*/secret/" -e "s|15/demo|$major/pg$1|" -e "s|postgresql/primacy|postgresql/raft$1|" \
        -e "s|15/bin|$major/bin|" -e "s/partner_addrs: .*/partner_addrs: [$3]/" -e '/partner_addrs\|host all\|host replication/!s/10\.0\.0\.11/10.0.0.1'"$1/" \
        -e '/listen:.*127/s/127.0.0.1/127.0.0.1'"$1/" "$root/usr/share/primacy/primacy.sample.yml" > "$root$2"
    # Two servers on one machine need separate socket directories.
    echo "  parameters: {unix_socket_directories: /var/lib/postgresql/raft$1}" >> "$root$2"
    inside chown postgres:postgres "$2"
    inside chmod 600 "$2"
}
mkdir -p "$root/etc/patroni"
member 1 /etc/patroni/config.yml "10.0.0.12:2380, 10.0.0.13:2380"
member 2 /etc/primacy/two.yml "10.0.0.11:2380, 10.0.0.13:2380"
sed "s/CHANGE-ME[a-z-]*/secret/" "$root/usr/share/primacy/witness.sample.yml" > "$root/etc/primacy/witness.yml"
inside chown root:primacy /etc/primacy/witness.yml
inside chmod 640 /etc/primacy/witness.yml
# A sequential start must work: the first agent reports readiness before the store has a quorum.
inside systemctl start patroni
inside systemctl start primacy-witness
inside systemctl start primacy@two

listed() {
    inside patronictl -c /etc/patroni/config.yml list -f tsv
}
healthy() {
    listed && [[ $(listed | grep -c $'\t\\(Leader\trunning\\|Sync Standby\tstreaming\\)\t') == 2 ]]
}
leader() {
    listed | awk -F '\t' '$4 == "Leader" { print $2 }'
}
unit() {
    case $1 in
        pg1) echo patroni ;;
        pg2) echo primacy@two ;;
    esac
}
main() {
    inside systemctl show --property MainPID --value "$(unit "$1")"
}
postmaster() {
    inside head -n 1 "/var/lib/postgresql/$major/$1/postmaster.pid"
}
wait_for 120 "the cluster to be whole" healthy
first=$(leader)

say "an upgrade leaves everything running"
before="$(main pg1) $(main pg2) $(postmaster pg1) $(postmaster pg2)"
inside dpkg -i /primacy.deb
[[ "$(main pg1) $(main pg2) $(postmaster pg1) $(postmaster pg2)" == "$before" ]] || fail "something was restarted"

say "$first reloads, and reports its status to systemd"
inside systemctl reload "$(unit "$first")"
status=$(inside systemctl show --property StatusText --value "$(unit "$first")")
[[ $status == "no action. I am ($first), the leader with the lock" ]] || fail "systemctl status says: $status"

say "the agent of $first is killed: the server runs on, and is adopted"
server=$(postmaster "$first")
inside kill -KILL "$(main "$first")"
restarted() {
    [[ $(inside systemctl show --property NRestarts --value "$(unit "$first")") == 1 ]]
}
wait_for 30 "systemd to start it again" restarted
wait_for 60 "the cluster to be whole" healthy
[[ $(leader) == "$first" ]] || fail "the lead moved"
[[ $(postmaster "$first") == "$server" ]] || fail "the server was restarted"

say "the agent of $first hangs: the fence ends its server, the other takes over, and systemd starts it again"
inside kill -STOP "$(main "$first")"
moved() {
    local now
    now=$(leader) && [[ -n $now && $now != "$first" ]]
}
wait_for 120 "another leader" moved
wait_for 120 "the cluster to be whole" healthy

second=$(leader)
say "$second is stopped: the server stops cleanly, and $first leads"
server=$(postmaster "$second")
inside systemctl stop "$(unit "$second")"
[[ ! -e $root/var/lib/postgresql/$major/$second/postmaster.pid ]] || fail "the server outlived an orderly stop"
leads() {
    [[ $(leader) == "$1" ]]
}
wait_for 60 "$first to lead" leads "$first"
inside systemctl start "$(unit "$second")"
wait_for 120 "the cluster to be whole" healthy

say "the package is removed: everything is stopped, and what is the user's stays"
inside dpkg -r primacy
if inside ps -eo comm= | grep -xE 'postgres|primacy|patroni' > "$work/seen"; then
    fail "processes are left: $(cat "$work/seen")"
fi
[[ -e $root/var/lib/postgresql/$major/pg1/PG_VERSION && -e $root/etc/patroni/config.yml ]] || fail "data is gone"
inside sh -ec 'dpkg -i /primacy.deb; systemctl enable primacy primacy-backup.timer; dpkg --purge primacy'
[[ ! $(find "$root/etc/systemd/system" -type l -name 'primacy*') ]] || fail "the purge has left services enabled"

say "as the first process of a container"
inside dpkg -i /primacy.deb
kill -KILL "$machine"
wait "$unshare" || true
rm -rf "$root"/var/lib/postgresql/{$major/pg1,raft1}
sed -i 's/partner_addrs: .*/partner_addrs: []/; s/ttl: 30/ttl: 8/; s/loop_wait: 10/loop_wait: 2/; s/retry_timeout: 10/retry_timeout: 2/' \
    "$root/etc/patroni/config.yml"
boot setpriv --reuid postgres --regid postgres --init-groups patroni /etc/patroni/config.yml
wait_for 60 "a primary" leads pg1
# Create an orphan, as an archive command might. Process 1 must reap it.
inside sh -c 'setsid sh -c "sleep 0.1 & exit" & wait'
collected() {
    ! inside ps -eo stat= | grep Z
}
wait_for 10 "orphans to be collected" collected
server=$(postmaster pg1)
kill -TERM "$machine"
code=0
wait "$unshare" || code=$?
machine=
[[ $code == 0 ]] || fail "it ended with $code"
[[ ! -e $root/var/lib/postgresql/$major/pg1/postmaster.pid ]] || fail "the server outlived an orderly stop"
say "passed"
