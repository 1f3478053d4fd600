# Alerts for each cluster (`scope`).
groups:
- name: primacy
  rules:
  - alert: FailoverWouldFail
    expr: primacy_failover_would_work == 0
    for: 1m
    labels: {severity: critical}
    annotations: {summary: 'A failover of {{ $labels.scope }} would fail now; `primacy check` prints the reason'}
  - alert: FailoverIsNotChecked
    expr: >
      patroni_primary == 1 and on (scope, name) primacy_failover_candidates
      unless on (scope, name) time() - primacy_failover_check_timestamp_seconds < 600
    for: 15m
    labels: {severity: warning}
    annotations: {summary: 'The leader of {{ $labels.scope }} has no current verdict; run `primacy check`'}
  - alert: CriticalProblem
    expr: primacy_problem{severity="critical"}
    for: 1m
    labels: {severity: critical}
    annotations: {summary: '{{ $labels.name }} of {{ $labels.scope }} reports {{ $labels.id }}; `primacy list` prints the remedy'}
  - alert: Problem
    expr: primacy_problem{severity="warning"}
    for: 10m
    labels: {severity: warning}
    annotations: {summary: '{{ $labels.name }} of {{ $labels.scope }} reports {{ $labels.id }}; `primacy list` prints the remedy'}
  # `Problem` fires after 36 hours, and for a missing backup.
  - alert: BackupIsOld
    expr: time() - max by (scope) (primacy_last_backup_timestamp_seconds) > 3 * 86400
    labels: {severity: critical}
    annotations: {summary: 'The last backup of {{ $labels.scope }} is {{ $value | humanizeDuration }} old'}
  # `Problem` fires up to 14 days earlier. The second condition excludes short-lived certificates that are renewed in time.
  - alert: CredentialExpires
    expr: >
      primacy_credential_expiry_timestamp_seconds - time() < 3 * 86400
      and on (scope, name) primacy_problem{id=~"credentials.expir(ing|ed)", severity="warning"}
    labels: {severity: critical}
    annotations: {summary: '{{ $labels.credential }} of {{ $labels.name }} in {{ $labels.scope }} has expired, or expires within three days'}
  # It also fires after a switchover.
  - alert: FailoverHappened
    expr: patroni_primary == 1 and max_over_time(patroni_replica[15m]) == 1
    labels: {severity: warning}
    annotations: {summary: '{{ $labels.name }} has become the primary of {{ $labels.scope }}; `primacy why` prints the reason'}
  - alert: ClusterHasNoPrimary
    expr: sum by (scope) (patroni_primary) + sum by (scope) (patroni_standby_leader) == 0
    for: 1m
    labels: {severity: critical}
    annotations: {summary: 'No member of {{ $labels.scope }} leads'}
  - alert: AgentIsDown
    expr: up{job="primacy"} == 0
    for: 1m
    labels: {severity: critical}
    annotations: {summary: 'The agent at {{ $labels.instance }} does not answer'}
  - alert: PostgresIsDown
    expr: patroni_postgres_running == 0
    for: 5m
    labels: {severity: critical}
    annotations: {summary: 'PostgreSQL of {{ $labels.name }} in {{ $labels.scope }} does not run'}
  - alert: StoreIsNotSeen
    expr: time() - patroni_dcs_last_seen > 60
    labels: {severity: critical}
    annotations: {summary: '{{ $labels.name }} of {{ $labels.scope }} has not reached the store for a minute'}
  - alert: ReplicaLags
    expr: >
      (max by (scope) (patroni_xlog_location)
      - on (scope) group_right () (patroni_xlog_replayed_location and on (scope, name) patroni_replica == 1)) > 64 * 1024 * 1024
    for: 5m
    labels: {severity: warning}
    annotations: {summary: '{{ $labels.name }} of {{ $labels.scope }} is {{ $value | humanize1024 }}B behind'}
  - alert: ReplicaDoesNotStream
    expr: patroni_replica == 1 and on (scope, name) patroni_postgres_streaming == 0
    for: 5m
    labels: {severity: warning}
    annotations: {summary: '{{ $labels.name }} of {{ $labels.scope }} does not stream'}
  - alert: ClusterIsPaused
    expr: max by (scope) (patroni_is_paused) == 1
    for: 1h
    labels: {severity: warning}
    annotations: {summary: '{{ $labels.scope }} has been paused for an hour: nothing fails over'}
  - alert: RestartIsPending
    expr: patroni_pending_restart == 1
    for: 1d
    labels: {severity: info}
    annotations: {summary: '{{ $labels.name }} of {{ $labels.scope }} waits for a restart'}
  - alert: PostgresHangs
    expr: primacy_postgres_hang_seconds > 10
    labels: {severity: critical}
    annotations: {summary: 'PostgreSQL of {{ $labels.name }} in {{ $labels.scope }} runs and does not answer'}
# Alerts for each router (`instance`).
- name: primacy-router
  rules:
  - alert: RouterIsDown
    expr: up{job="primacy-router"} == 0
    for: 1m
    labels: {severity: critical}
    annotations: {summary: 'The router at {{ $labels.instance }} does not answer'}
  - alert: RouterHasNoPrimary
    expr: max_over_time(primacy_router_servers{port="primary"}[1m]) == 0
    labels: {severity: critical}
    annotations: {summary: 'The router at {{ $labels.instance }} has no server for writes; its log says why'}
  - alert: RouterRefusesLogins
    expr: primacy_router_member_refuses_logins == 1
    for: 1m
    labels: {severity: critical}
    annotations: {summary: 'The router at {{ $labels.instance }} admits no client on {{ $labels.member }}; its log says why'}
  - alert: RouterCannotReachMember
    expr: primacy_router_member_agent_up * primacy_router_member_postgresql_up == 0
    for: 5m
    labels: {severity: warning}
    annotations: {summary: 'The router at {{ $labels.instance }} could not follow a failover to {{ $labels.member }}; its log says why'}
  - alert: SessionsCannotMove
    expr: primacy_router_unmovable_sessions > 0
    for: 1h
    labels: {severity: info}
    annotations: {summary: 'A switchover would close {{ $value }} sessions of the router at {{ $labels.instance }}: {{ $labels.reason }}'}
