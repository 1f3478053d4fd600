# Creates a new cluster from a backup and all archived WAL. Add this to pgbackrest.yml; it applies only to the first start.
# Every member's data directory must exist and be empty. The store must not contain a cluster with this scope (`patronictl remove`).
# Put the old cluster's settings (`primacy show-config`) into bootstrap.dcs, or they are lost.
bootstrap:
  method: pgbackrest
  pgbackrest:
    command: pgbackrest --stanza=main restore
    keep_existing_recovery_conf: true
    no_params: true
