# scripts/dist.sh builds this package from the files that scripts/stage.sh has written below the directory "staged".

# The executable must stay the one that the other packages contain.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
# A format that the rpm of RHEL 8 reads, without the host or the time of the build.
%global _binary_payload w7.xzdio
%global _binary_filedigest_algorithm 8
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1
%global _rpmfilename %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm

Name: primacy
Version: %{release_version}
Release: 1
Summary: High availability for PostgreSQL
License: MIT OR Apache-2.0
# No Obsoletes: an update of the system must not replace a running Patroni.
Provides: patroni
Conflicts: patroni, patroni-aws

%description
An agent beside every PostgreSQL server owns it. The agents agree through etcd,
or among themselves, on who is the primary; when the primary is lost, the best
replica takes over.

It replaces Patroni 4.1 and 5.0: configuration, environment, REST API, keys in
the store and commands are the same, and so are the names patroni and
patronictl.

%install
cp -a %{staged}/. %{buildroot}
cd %{buildroot}
# The service of PGDG's package of Patroni reads other files than Debian's.
sed -i -e 's|/etc/patroni/config.yml|/etc/patroni/patroni.yml|' -e '\|/etc/patroni/env.conf|d' \
    usr/lib/systemd/system/patroni.service
# An installation without documentation must keep the licenses. Other packages own the shared directories.
find . -name '*LICENSE*' -printf '%%%%license /%%P\n' -o \( ! -type d -printf '/%%P\n' \) -o -path '*/primacy*' -printf '%%%%dir /%%P\n' \
    > %{_builddir}/files

%post
# Starting, restarting, and enabling services is left to the operator. Only the units of witness and router need this user.
if command -v systemd-sysusers > /dev/null; then
    systemd-sysusers primacy.conf
fi
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
fi

%preun
# Services keep running during an upgrade.
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl stop primacy.service 'primacy@*.service' patroni.service 'patroni@*.service' primacy-witness.service primacy-router.service primacy-console.service \
        primacy-backup.timer
fi
# The second name of primacy.service would hide the service of Patroni's package.
if [ "$1" = 0 ]; then
    /usr/share/primacy/link-patroni --undo
fi
# Otherwise, a later installation would start the services at the next boot.
if [ "$1" = 0 ] && command -v systemctl > /dev/null; then
    systemctl --no-reload disable primacy.service primacy@.service patroni.service patroni@.service primacy-witness.service primacy-router.service \
        primacy-console.service primacy-backup.timer || :
fi

%postun
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
fi

%files -f files
%defattr(-,root,root,-)
