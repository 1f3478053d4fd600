# A virtual IP address that follows the leader. Run vip-manager on every member. It queries the local agent, so it works with any store.
# PostgreSQL must also listen on addresses that the host gets later: postgresql.listen: '*:5432'.
# A standby leader gets the address too, unless you set `trigger-key: /primary`.
#
# After `primacy init`, the REST API uses HTTPS, and listens only on the member's own address. Set dcs-endpoints to https://ADDRESS:8008/, and
# make vip-manager trust the CAs in /etc/primacy/tls/all.pem (untested). See "vip-manager" in docs/reference/tools.md.
#
# While the agent does not respond, vip-manager 3.0.0 keeps the address, even if another member leads. Stop it together with the agent, and
# use SIGINT, the only signal that makes it release the address. It may hang after the release, which delays the stop of the agent until
# TimeoutStopSec. Add this drop-in to vip-manager.service:
#
#     [Unit]
#     BindsTo=primacy.service
#     After=primacy.service
#     [Service]
#     KillSignal=SIGINT
#     TimeoutStopSec=5
dcs-type: patroni
dcs-endpoints: http://127.0.0.1:8008/
trigger-key: /leader
trigger-value: 200

ip: 10.0.0.100
netmask: 24
interface: eth0
interval: 1000
