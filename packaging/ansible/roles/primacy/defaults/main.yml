---
# automation.md in the manual describes these variables. primacy_cluster and primacy_clients have no default.
primacy_package: ""
primacy_postgresql_version: "{{ 15 if 15 in primacy_offered_versions else primacy_offered_versions | max | default(15) }}"
primacy_site: ""
primacy_client_names: []
primacy_init_options: []
primacy_pgbackrest_conf: ""
primacy_backup_time: "03:00"
primacy_restore_test_day: ""
primacy_notify_command: ""
primacy_notify_format: text
