#!/bin/bash
# Installs programs from PyPI into a virtual environment, and prints their directory. Later runs reuse it.
#
#     scripts/venv.sh NAME
set -euo pipefail

name=${1:?which environment?}
case $name in
    patroni) packages=('patroni[consul,etcd,etcd3,zookeeper]==4.1.6' psycopg2-binary) ;;
    # The libraries of Patroni's acceptance suite.
    behave) packages=('behave==1.2.6' psycopg2-binary kazoo psutil py-consul python-dateutil python-etcd PyYAML urllib3) ;;
    psycopg) packages=('psycopg[binary]==3.3.11') ;;
    sqlalchemy) packages=('asyncpg==0.32.0' 'sqlalchemy==2.1.11' 'psycopg[binary]==3.3.11') ;;
    check_patroni) packages=('check_patroni==2.2.0') ;;
    aws) packages=('moto[ec2,server]==5.2.7' 'patroni[aws]==4.1.6') ;;
    # Debian 12 has no ruff. Fixed versions keep new rules from failing an unchanged script.
    linters) packages=('ruff==0.17.8' 'mypy==2.5.0') ;;
    *) echo "no environment has the name $name" >&2; exit 1 ;;
esac
# The system's Python, because the user postgres cannot run one in another user's home directory.
python=/usr/bin/python3
root=/var/tmp/primacy-test-$name-$(cksum <<< "$(realpath $python) ${packages[*]}" | cut -d ' ' -f 1)
umask 022
if [[ ! -e $root/complete ]]; then
    exec 9> "$root.lock"
    flock 9
fi
if [[ ! -e $root/complete ]]; then
    $python -m venv --clear "$root" >&2
    "$root/bin/pip" install --quiet --disable-pip-version-check "${packages[@]}" >&2
    touch "$root/complete"
fi
echo "$root/bin"
