# Creates a new cluster from Barman's newest backup. Add this to barman.yml; it applies only to the first start.
# Recovery stops at the end of the backup's timeline, so take a backup after every failover.
# The store must not contain a cluster with this scope (`patronictl remove`).
bootstrap:
  method: barman
  barman:
    command: patroni_barman --api-url http://10.0.0.20:7480 recover --barman-server main --ssh-command "ssh postgres@10.0.0.11"
