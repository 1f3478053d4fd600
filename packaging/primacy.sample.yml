# A member of a cluster with the embedded store. Set the name and the addresses separately for each member.
#
#     install -o postgres -g postgres -m 600 /usr/share/primacy/primacy.sample.yml /etc/primacy/primacy.yml
#     systemctl enable --now primacy
#
# An existing Patroni configuration works unchanged as /etc/patroni/config.yml with the `patroni` service.
scope: demo
name: pg1

restapi:
  listen: 10.0.0.11:8008
  connect_address: 10.0.0.11:8008
  # Without a password, anyone who reaches this port can run commands as postgres.
  authentication: {username: admin, password: CHANGE-ME-the-same-on-all-members}
  router_password: CHANGE-ME-for-routers

# The third member may be a witness without PostgreSQL: see witness.sample.yml. To use etcd instead, write `etcd3: {hosts: [...]}`.
raft:
  self_addr: 10.0.0.11:2380
  partner_addrs: [10.0.0.12:2380, 10.0.0.13:2380]
  data_dir: /var/lib/postgresql/primacy
  password: CHANGE-ME-the-same-on-all-members

# The initial settings of a new cluster. Change them later with `primacy edit-config`.
bootstrap:
  dcs:
    ttl: 30    # suits every store; the embedded one allows less
    loop_wait: 10
    retry_timeout: 10
    synchronous_mode: true
    postgresql:
      use_pg_rewind: true
  initdb:
  - data-checksums
  - encoding: UTF8
  # Before version 14, PostgreSQL would store passwords that the rules in pg_hba do not accept.
  - auth-host: scram-sha-256

postgresql:
  listen: 10.0.0.11,127.0.0.1:5432
  connect_address: 10.0.0.11:5432
  data_dir: /var/lib/postgresql/15/demo
  bin_dir: /usr/lib/postgresql/15/bin
  authentication:
    superuser: {username: postgres, password: CHANGE-ME}
    replication: {username: replicator, password: CHANGE-ME}
    rewind: {username: rewinder, password: CHANGE-ME}
  pg_hba:
  - local all postgres peer
  - host all all 127.0.0.1/32 scram-sha-256
  - host all all 10.0.0.0/24 scram-sha-256
  # The agent reads its own server's timeline through a replication connection.
  - host replication replicator 127.0.0.1/32 scram-sha-256
  - host replication replicator 10.0.0.0/24 scram-sha-256
