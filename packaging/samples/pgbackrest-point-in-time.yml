# Like pgbackrest-bootstrap.yml, but recovers to a point in time, for example to undo a mistake.
bootstrap:
  method: pgbackrest
  pgbackrest:
    command: pgbackrest --stanza=main --type=time "--target=2026-01-31 14:30:00+00" --target-action=promote restore
    keep_existing_recovery_conf: true
    no_params: true
