# Like vip-manager.yml, but reads the leader key from etcd. vip-manager supports etcd's v3 API since version 2.0.
dcs-type: etcd
dcs-endpoints: [http://10.0.0.21:2379, http://10.0.0.22:2379, http://10.0.0.23:2379]
# NAMESPACE/SCOPE/leader, and this member's name.
trigger-key: /service/demo/leader
trigger-value: pg1

ip: 10.0.0.100
netmask: 24
interface: eth0
interval: 1000
