#!/bin/bash
# Installs the missing prerequisites of the build and the demo, and those of each GROUP below.
#
#     scripts/setup.sh [--only] [GROUP...]
#
# With --only, it omits the prerequisites of the build, and so needs no Rust.
# Uses sudo unless it runs as root. It does not install Rust, but reports a missing or outdated toolchain.
set -euo pipefail
cd "$(dirname "$0")/.."
# Other users must be able to read what this creates in /etc.
umask 022

# Each entry is a check, followed by the Debian package that satisfies it.
needed=(
    "command gcc build-essential"
    "file /usr/include/stdio.h libc6-dev"
    "command make make"
    "file /etc/ssl/certs/ca-certificates.crt ca-certificates"
    "file /usr/lib/postgresql/*/bin/postgres postgresql"
)
groups=" $* "
for group; do
    case $group in
        --only) needed=() ;;
        git | python3) needed+=("command $group $group") ;;
        tests)
            needed+=("command etcd etcd-server" "command haproxy haproxy" "command curl curl" "command openssl openssl")
            needed+=("command ss iproute2" "command script bsdutils" "file /usr/lib/python3*/ensurepip/__main__.py python3-venv")
            needed+=("command git git" "command pgrep procps")
            ;;
        root) needed+=("command nft nftables" "command mkfs.ext4 e2fsprogs" "command fsfreeze util-linux") ;;
        zookeeper) needed+=("command java default-jre-headless" "file /usr/share/java/zookeeper.jar libzookeeper-java") ;;
        barman | debootstrap | keepalived | pgbackrest | pgbouncer | prometheus | slapd | tmux) needed+=("command $group $group") ;;
        systemd) needed+=("command systemd-analyze systemd") ;;
        drivers) needed+=("command javac default-jdk-headless" "file /usr/share/java/postgresql.jar libpostgresql-jdbc-java") ;;
        frameworks)
            needed+=("command php php-cli" "file /usr/lib/php/*/pdo_pgsql.so php-pgsql" "file /usr/lib/*/perl5/*/DBD/Pg.pm libdbd-pg-perl")
            needed+=("file /usr/share/rubygems-integration/all/gems/activerecord-* ruby-activerecord" "file /usr/share/rubygems-integration/*/specifications/pg-* ruby-pg")
            needed+=("file /usr/share/java/HikariCP.jar libhikaricp-java")
            ;;
        browser) needed+=("command chromium chromium" "command chromedriver chromium-driver") ;;
        ansible) needed+=("command ansible-playbook ansible-core" "command ssh openssh-client") ;;
        linters) needed+=("command ansible-lint ansible-lint" "command shellcheck shellcheck" "file /usr/lib/python3*/ensurepip/__main__.py python3-venv") ;;
        deb) needed+=("command dpkg-shlibdeps dpkg-dev" "command python3 python3") ;;
        arm64) needed+=("command aarch64-linux-gnu-gcc gcc-aarch64-linux-gnu" "file /usr/aarch64-linux-gnu/include/stdio.h libc6-dev-arm64-cross" "command qemu-aarch64 qemu-user") ;;
        rpm) needed+=("command rpmbuild rpm") ;;
        test-dist) needed+=("command curl curl" "command ip iproute2" "command pgrep procps" "command strace strace") ;;
        containers) needed+=("command podman podman" "command runc runc") ;;
        *) echo "scripts/setup.sh has no group $group" >&2; exit 1 ;;
    esac
done

present() {
    case "$1" in
        command) PATH="$PATH:/usr/sbin:/sbin" command -v "$2" >/dev/null ;;
        file) compgen -G "$2" >/dev/null ;;
    esac
}

missing=()
for need in "${needed[@]}"; do
    read -r -a words <<<"$need"
    present "${words[@]}" || missing+=("${words[-1]}")
done

if ((${#missing[@]})); then
    if ! command -v apt-get >/dev/null; then
        echo "Missing: ${missing[*]} (as Debian names them). Install them, then try again." >&2
        exit 1
    fi
    as_root=()
    if [[ $(id -u) != 0 ]]; then
        if ! command -v sudo >/dev/null || ! sudo true; then
            echo "Packages are missing. As root, run: apt install ${missing[*]}" >&2
            exit 1
        fi
        as_root=(sudo)
    fi
    echo "Installing: ${missing[*]}"
    # Only the programs are needed: without this, Debian would create and start a server of its own.
    if [[ " ${missing[*]} " == *" postgresql "* ]]; then
        "${as_root[@]}" mkdir -p /etc/postgresql-common/createcluster.d
        echo "create_main_cluster = false" |
            "${as_root[@]}" tee /etc/postgresql-common/createcluster.d/primacy.conf >/dev/null
    fi
    "${as_root[@]}" apt-get update -q
    # Keep the packages' services off, because the tests start their own. Debian's scripts consult this file before they start a service.
    policy=/usr/sbin/policy-rc.d
    if [[ ! -e $policy ]]; then
        trap '"${as_root[@]}" rm -f "$policy"' EXIT
        printf '#!/bin/sh\nexit 101\n' | "${as_root[@]}" tee "$policy" >/dev/null
        "${as_root[@]}" chmod 755 "$policy"
    fi
    services=()
    for service in etcd haproxy nftables pgbouncer keepalived prometheus slapd; do
        [[ " ${missing[*]} " == *" $service"* ]] && services+=("$service")
    done
    [[ " ${missing[*]} " == *" podman "* ]] && services+=(podman{,-restart}.service podman.socket podman-auto-update.timer)
    # Exclude Barman's cron job too.
    "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends \
        -o Dpkg::Options::=--path-exclude=/etc/cron.d/barman "${missing[@]}"
    if ((${#services[@]})) && command -v systemctl >/dev/null; then
        "${as_root[@]}" systemctl disable -q "${services[@]}"
    fi
fi

[[ $groups != *" --only "* ]] || exit 0
wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
if ! found=$(scripts/cargo.sh --version 2>/dev/null | awk '{print $2}') || [[ -z $found ]]; then
    echo "Rust is missing: install version $wanted or newer (https://www.rust-lang.org/tools/install), then try again." >&2
    exit 1
fi
if [[ $(printf '%s\n' "$wanted" "$found" | sort -V | head -n 1) != "$wanted" ]]; then
    echo "Rust $found is too old: install version $wanted or newer (\`rustup update stable\`), then try again." >&2
    exit 1
fi
for component in fmt clippy; do
    if [[ $groups == *" linters "* ]] && ! scripts/cargo.sh "$component" --version >/dev/null 2>&1; then
        echo "\`cargo $component\` is missing: \`rustup component add rustfmt clippy\`, then try again." >&2
        exit 1
    fi
done
if [[ $groups == *" tests "* ]] && ! scripts/cargo.sh nextest --version >/dev/null 2>&1; then
    echo "Installing: cargo-nextest"
    # Under sudo, only cargo.sh installs for the calling user.
    if [[ -z ${SUDO_USER:-} ]] && command -v micromamba >/dev/null && programs=$(scripts/conda.sh cargo-nextest=0.9); then
        install -D -t "${CARGO_HOME:-$HOME/.cargo}/bin" "$programs/cargo-nextest"
    else
        # A later version may need a later Rust. Optimization would take longer than the tests.
        CARGO_PROFILE_DEV_DEBUG=false scripts/cargo.sh install --locked --debug cargo-nextest@0.9.143
    fi
fi
