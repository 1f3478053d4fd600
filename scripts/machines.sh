# shellcheck shell=bash
# Functions for the tests of the package, which run isolated machines with Debian 12, or with the release in $DEBIAN.
# The machines end with the script that reads this file.

base=$(scripts/debian-root.sh "${DEBIAN:-12}")
# The version of PostgreSQL. Commands of `inside` can read it too.
major=$(basename "$base"/usr/lib/postgresql/*)
export major

cgroups=$(awk '$3 == "cgroup2" { print $2; exit }' /proc/mounts)
work=$(mktemp -d)
group=$cgroups/$(basename "$work")
mkdir "$group"
machine='' links=0
end() {
    local code=$?
    if [[ $code != 0 && -n $machine ]]; then
        echo "--- what the machine said last" >&2
        inside journalctl --no-pager -q -n 60 >&2 || true
    fi
    echo 1 > "$group/cgroup.kill"
    wait 2> /dev/null || true
    while ! find "$group" -depth -type d -exec rmdir {} + 2> /dev/null; do
        sleep 0.2
    done
    umount --recursive "$work"/*/root || true
    rm -rf --one-file-system "$work"
    exit "$code"
}
trap end EXIT
trap 'exit 1' INT TERM

# use_machine NAME: selects the machine for the other functions, and creates its files if it is new. Sets $root and $machine.
use_machine() {
    own=$work/$1 root=$work/$1/root
    if [[ ! -e $own ]]; then
        mkdir -p "$own"/{upper,work,root} "$group/$1"
        mount -t overlay overlay -o "lowerdir=$base,upperdir=$own/upper,workdir=$own/work" "$root"
        echo "$1" > "$root/etc/hostname"
        # The machines share this kernel. On Debian 13, the service would fail, and the system would count as degraded.
        ln -sf /dev/null "$root/etc/systemd/system/systemd-modules-load.service"
        : > "$own/pid"
    fi
    machine=$(< "$own/pid")
}

# Sets up a machine's mounts and network, then runs "$@" as its process 1.
# shellcheck disable=SC2016
enter='
root=$1
shift
mount --make-rprivate /
mount -t proc proc "$root/proc"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
mount -t tmpfs -o mode=755 tmpfs "$root/run"
mount -t tmpfs -o mode=755 tmpfs "$root/dev"
for device in null zero full random urandom tty; do
    : > "$root/dev/$device"
    mount --bind "/dev/$device" "$root/dev/$device"
done
mkdir "$root"/dev/{shm,pts}
mount -t tmpfs -o mode=1777 tmpfs "$root/dev/shm"
mount -t devpts -o newinstance,ptmxmode=0666 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
ln -s /proc/self/fd "$root/dev/fd"
ip link set lo up
for address in $ADDRESSES; do
    ip address add "$address" dev lo
done
cd "$root"
pivot_root . mnt
umount -l /mnt
exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin container=primacy "$@"
'
# boot COMMAND...: starts a machine with COMMAND as process 1, and with the local $ADDRESSES.
boot() {
    (
        echo "$BASHPID" > "$group/${own##*/}/cgroup.procs"
        exec unshare --cgroup --pid --mount --uts --ipc --net --fork --kill-child bash -ec "$enter" bash "$root" "$@"
    ) < /dev/null > "$own/console" 2>&1 &
    unshare=$!
    until machine=$(pgrep -P "$unshare"); do
        sleep 0.1
    done
    echo "$machine" > "$own/pid"
}
inside() {
    nsenter --target "$machine" --all "$@"
}
on() {
    use_machine "$1"
    inside "${@:2}"
}
# Starts the machine `switch`, whose bridge connects the hosts of power_on.
start_network() {
    use_machine switch
    boot sh -ec 'ip link add lan up address 02:00:00:00:00:01 type bridge; exec sleep infinity'
    wait_for 30 "the network" inside ip link show lan
}
# power_on HOST NUMBER: boots a host at 10.0.0.NUMBER, which has two digits. Its network exists before its services start.
power_on() {
    begin_boot "$1" "$2" "ip address add 10.0.0.$2/24 dev eth0"
    wait_for 90 "$1 to boot" on "$1" systemctl is-active multi-user.target
}
# begin_boot HOST NUMBER COMMAND: connects a host, which runs the command and then systemd.
begin_boot() {
    local link=link$((++links))
    use_machine "$1"
    boot sh -ec "until ip link set eth0 up; do sleep 0.1; done; $3; exec /lib/systemd/systemd"
    ip link add eth0 address "02:00:00:00:00:$2" netns "$machine" type veth peer "$link" netns "$(< "$work/switch/pid")"
    on switch ip link set "$link" master lan up
    echo "$link" > "$work/$1/link"
}
# power_off HOST SIGNAL: RTMIN+4 is systemd's clean shutdown, and KILL a power cut.
power_off() {
    use_machine "$1"
    kill -s "$2" "$machine"
    wait_for 120 "$1 to halt" find "$group/$1" -depth -type d -delete
    mkdir "$group/$1"
    # Open connections can keep the former network of the host alive.
    on switch ip link delete "$(< "$work/$1/link")" 2> /dev/null || true
}
say() {
    echo "--- $*" >&2
}
# wait_for SECONDS WHAT COMMAND...: until the command succeeds.
wait_for() {
    local end=$((SECONDS + $1)) what=$2
    shift 2
    until "$@" > "$work/seen" 2>&1; do
        if ((SECONDS > end)); then
            echo "waited in vain for $what; last seen:" >&2
            cat "$work/seen" >&2
            return 1
        fi
        sleep 0.5
    done
}
fail() {
    echo "FAILED: $*" >&2
    exit 1
}
