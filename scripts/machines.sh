# shellcheck shell=bash
# Functions for the tests of the package, which run isolated machines with Debian 12. The machines end with the script that reads this file.

base=$(scripts/debian-root.sh)

cgroups=$(awk '$3 == "cgroup2" { print $2; exit }' /proc/mounts)
work=$(mktemp -d)
group=$cgroups/$(basename "$work")
mkdir "$group"
machine=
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
    umount "$work"/*/root || true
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
