# Archives WAL and creates replicas with pgBackRest. Add these sections to every member's configuration, and install pgbackrest.conf.
# pgBackRest needs this line in pg_hba: local all postgres peer
#
# `bootstrap` applies only to a new cluster. In a running one, set these three values with `primacy edit-config`.
# `primacy backup enable` creates the stanza, and sets a schedule: docs/reference/backups.md.
bootstrap:
  dcs:
    postgresql:
      parameters:
        archive_mode: 'on'
        archive_command: pgbackrest --stanza=main archive-push "%p"
      recovery_conf:
        restore_command: pgbackrest --stanza=main archive-get %f "%p"

postgresql:
  # Replicas are restored from the repository, which spares the primary. Until a backup exists, they are copied from the primary. The data
  # directory must exist, because pgBackRest does not create it. --delta copies only files that differ.
  create_replica_methods: [pgbackrest, basebackup]
  pgbackrest:
    command: pgbackrest --stanza=main --delta restore
    keep_data: true
    no_params: true
