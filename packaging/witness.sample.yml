# A witness: the third member of the embedded store, without PostgreSQL.
#
#     install -g primacy -m 640 /usr/share/primacy/witness.sample.yml /etc/primacy/witness.yml
#     systemctl enable --now primacy-witness
raft:
  self_addr: 10.0.0.13:2380
  partner_addrs: [10.0.0.11:2380, 10.0.0.12:2380]
  data_dir: /var/lib/primacy-witness
  password: CHANGE-ME-the-same-on-all-members
