# Alerts for `outbox metrics`. Each has a section in docs/runbook.md.
# Thresholds assume the defaults in docs/reference/settings.md; adjust them if you change those settings.
# Scrape with the job name "outbox". Deployments that share a Prometheus need different `namespace` labels.
groups:
  - name: outbox
    rules:
      - alert: OutboxExporterDown
        expr: up{job="outbox"} == 0 or absent(up{job="outbox"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The metrics exporter is down; work continues unmonitored.
          runbook: docs/runbook.md#outboxexporterdown

      - alert: OutboxStoreDown
        # A hung snapshot times out after about a minute. The next starts after --interval (at most a minute),
        # or after ten times the previous snapshot's duration.
        expr: outbox_up == 0 or outbox_snapshot_age_seconds > 120 + 10 * outbox_snapshot_seconds
        # A failover takes seconds.
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: MongoDB is not responding; appends fail and nothing runs.
          runbook: docs/runbook.md#outboxstoredown

      - alert: OutboxWritesRefused
        # The alerts about waiting work are silent meanwhile, because no worker could help.
        expr: outbox_writes_refused == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: MongoDB answers reads but refuses writes; calls fail and nothing runs.
          runbook: docs/runbook.md#outboxwritesrefused

      - alert: OutboxTicksOverdue
        # DRAIN_TICK and SWEEP_TICK are a few seconds. A tick that has never run has no series.
        expr: >-
          (max by (namespace, tick) (outbox_tick_overdue_seconds{tick=~"drain|sweep"}) > 60
          or (outbox_up == 1 unless on(namespace) outbox_tick_overdue_seconds{tick="drain"}))
          unless on(namespace) outbox_writes_refused == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Ticks are not running; retries and recovery are delayed.
          runbook: docs/runbook.md#outboxticksoverdue

      - alert: OutboxBacklogOld
        # Effects normally start within seconds. Those of a killed worker wait for EFFECT_LEASE (30 s).
        expr: outbox_oldest_due_seconds > 300 unless on(namespace) outbox_writes_refused == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Effects of {{ $labels.tenant }} have been due for {{ $value | humanizeDuration }}.
          runbook: docs/runbook.md#outboxbacklogold

      - alert: OutboxScheduleOverdue
        # A killed worker's transaction can delay a schedule for 90 s.
        expr: outbox_schedule_overdue_seconds > 120 unless on(namespace) outbox_writes_refused == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A periodic task is {{ $value | humanizeDuration }} overdue.
          runbook: docs/runbook.md#outboxscheduleoverdue

      - alert: OutboxScheduleFailing
        expr: outbox_schedules_failing > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Periodic tasks that keep failing: {{ $value }}.'
          runbook: docs/runbook.md#outboxschedulefailing

      - alert: OutboxRelayStuck
        # Calls are normally relayed within a second of their commit. Their age includes their transaction.
        expr: outbox_relay_oldest_seconds > 60 unless on(namespace) outbox_writes_refused == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A call has waited in PostgreSQL for {{ $value | humanizeDuration }}.
          runbook: docs/runbook.md#outboxrelaystuck

      - alert: OutboxRelayUnreadable
        expr: outbox_relay_up == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The relay's backlog cannot be read from PostgreSQL.
          runbook: docs/runbook.md#outboxrelayunreadable

      - alert: OutboxDrainStuck
        # A gap delays a drain for GAP_GRACE (30 s), and a failing event for POISON_TICKS (about 100 s).
        expr: outbox_oldest_undrained_seconds > 300 unless on(namespace) outbox_writes_refused == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: An event of {{ $labels.tenant }} has been undrained for {{ $value | humanizeDuration }}.
          runbook: docs/runbook.md#outboxdrainstuck

      - alert: OutboxDeadLetters
        expr: >-
          sum by (namespace, kind) (outbox_dead_letters{kind!="event"}) > 0
          and sum by (namespace, kind) (delta(outbox_dead_letters{kind!="event"}[15m])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Dead letters of kind {{ $labels.kind }} are increasing.
          runbook: docs/runbook.md#outboxdeadletters

      - alert: OutboxDeadEvents
        expr: outbox_dead_letters{kind="event"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} events were dead-lettered without creating their effects.'
          runbook: docs/runbook.md#outboxdeadevents

      - alert: OutboxUnknownKind
        # The alarm has already waited for UNKNOWN_KIND_ALARM (10 min).
        expr: outbox_alarms{alarm="unknown_kind"} > 0
        labels: {severity: warning}
        annotations:
          summary: Effects are waiting for a worker that knows their kind or name.
          runbook: docs/runbook.md#outboxunknownkind

      - alert: OutboxConsumerLag
        # Idle polling backs off to 60 s, and retry delays reach 15 min.
        expr: outbox_consumer_waiting_seconds > 1800 unless on(namespace) outbox_writes_refused == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Consumer {{ $labels.consumer }} of {{ $labels.tenant }} has not processed an event from {{ $value | humanizeDuration }} ago.
          runbook: docs/runbook.md#outboxconsumerlag

      - alert: OutboxConsumerStopped
        expr: outbox_consumers_stopped > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} consumers are stopped and need an operator; their caches may be stale.'
          runbook: docs/runbook.md#outboxconsumerstopped

      - alert: OutboxFencedOut
        # A stalled worker causes a few. A steady rate means that leases are expiring on live workers.
        expr: rate(outbox_fenced_out_total[15m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Workers are losing their claims on running effects.
          runbook: docs/runbook.md#outboxfencedout

      - alert: OutboxHoles
        expr: rate(outbox_holes_filled_total[1h]) * 3600 > 20
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Writers are leaving gaps in the event log.
          runbook: docs/runbook.md#outboxholes

      - alert: OutboxCounterBelowCursor
        expr: outbox_alarms{alarm="counter_below_cursor"} > 0
        labels: {severity: critical}
        annotations:
          summary: A tenant's sequence counter is below its cursor, possibly after a restore.
          runbook: docs/runbook.md#outboxcounterbelowcursor

      - alert: OutboxLongEventChain
        expr: outbox_alarms{alarm="long_event_chain"} > 0
        labels: {severity: warning}
        annotations:
          summary: Subscribers may be publishing events in a loop.
          runbook: docs/runbook.md#outboxlongeventchain

      - alert: OutboxUnconsumedQueue
        expr: outbox_alarms{alarm="unconsumed_queue"} > 0 unless on(namespace) outbox_writes_refused == 1
        labels: {severity: warning}
        annotations:
          summary: A queue has due effects and no worker.
          runbook: docs/runbook.md#outboxunconsumedqueue

      - alert: OutboxUndelivered
        expr: outbox_alarms{alarm="undelivered"} > 0
        labels: {severity: warning}
        annotations:
          summary: The broker or the result backend does not take what tasks send.
          runbook: docs/runbook.md#outboxundelivered

      - alert: OutboxFailingWrite
        expr: outbox_alarms{alarm="failing_write"} > 0
        labels: {severity: warning}
        annotations:
          summary: Tasks wait because a write keeps failing.
          runbook: docs/runbook.md#outboxfailingwrite

      - alert: OutboxUnreadableSchedule
        expr: outbox_alarms{alarm="unreadable_schedule"} > 0
        labels: {severity: warning}
        annotations:
          summary: A stored schedule is invalid and does nothing.
          runbook: docs/runbook.md#outboxunreadableschedule

      - alert: OutboxFailedCheck
        expr: outbox_alarms{alarm="failed_check"} > 0
        labels: {severity: warning}
        annotations:
          summary: The outbox does not do what some code says.
          runbook: docs/runbook.md#outboxfailedcheck

      - alert: OutboxWaitLong
        # Sleeps, and entities in `receive`, wait on purpose. To watch one step, select it by `name` and `step`.
        expr: outbox_oldest_wait_seconds{kind=~"wait_for|call"} > 600 unless on(namespace) outbox_writes_refused == 1
        labels: {severity: info}
        annotations:
          summary: A call of {{ $labels.name }} has waited in step {{ $labels.step }} for {{ $value | humanizeDuration }}.
          runbook: docs/runbook.md#outboxwaitlong

      - alert: OutboxSignalsUnread
        expr: outbox_oldest_unread_signal_seconds > 600 unless on(namespace) outbox_writes_refused == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A signal in a call of {{ $labels.name }} has been unread for {{ $value | humanizeDuration }}.
          runbook: docs/runbook.md#outboxsignalsunread

      - alert: OutboxWorkflowsHeld
        # During a rolling deploy, an old worker may hold a call until a new one takes it.
        expr: outbox_held_workflows > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Calls of {{ $labels.name }} that are held: {{ $value }}.'
          runbook: docs/runbook.md#outboxworkflowsheld

      - alert: OutboxPausedLong
        expr: outbox_oldest_pause_seconds > 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A pause has been active for {{ $value | humanizeDuration }}.
          runbook: docs/runbook.md#outboxpausedlong

      - alert: OutboxSchemaPending
        expr: outbox_schema_steps_pending > 0
        # Workers apply schema steps at start-up.
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The database is missing {{ $value }} schema steps.
          runbook: docs/runbook.md#outboxschemapending

      - alert: OutboxUnknownLifecycleEvent
        expr: outbox_alarms{alarm="unknown_lifecycle_event"} > 0
        labels: {severity: warning}
        annotations:
          summary: A consumer needs an upgrade to read a new lifecycle event type.
          runbook: docs/runbook.md#outboxunknownlifecycleevent

      - alert: OutboxUnreadableRule
        expr: outbox_alarms{alarm="unreadable_rule"} > 0
        labels: {severity: critical}
        annotations:
          summary: A subscription cannot be decoded and is missing events.
          runbook: docs/runbook.md#outboxunreadablerule
