# Creates replicas from Barman, whose host 10.0.0.20 also runs pg-backup-api. Add these sections to every member's configuration. After
# `ssh`, write the user that runs PostgreSQL and the member's own address. See barman.conf for Barman's configuration.
bootstrap:
  dcs:
    # Every candidate keeps Barman's slot, so Barman misses no WAL when the leader changes.
    slots:
      barman: {type: physical}

postgresql:
  # If there is no backup yet, or the API does not respond, the replica is copied from the primary.
  create_replica_methods: [barman, basebackup]
  barman:
    command: patroni_barman --api-url http://10.0.0.20:7480 recover --barman-server main --ssh-command "ssh postgres@10.0.0.11"
