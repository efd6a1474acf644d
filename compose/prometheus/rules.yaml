# Alerts over what `outbox metrics` serves. Each has its line in docs/runbook.md, under the heading of its own name.
# The limits that the thresholds are taken from are in docs/reference.md; whoever changes those changes these.
groups:
  - name: outbox
    rules:
      - alert: OutboxExporterDown
        expr: up{job="outbox"} == 0 or absent(up{job="outbox"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Nobody watches the outbox; its work goes on.
          runbook: docs/runbook.md#outboxexporterdown

      - alert: OutboxStoreDown
        # A look that hangs ends after a minute or so. The next begins after --interval (up to a minute), or after ten times
        # what the last one took.
        expr: outbox_up == 0 or outbox_snapshot_age_seconds > 120 + 10 * outbox_snapshot_seconds
        # A failover takes seconds.
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The database does not answer; appends fail and nothing runs.
          runbook: docs/runbook.md#outboxstoredown

      - alert: OutboxBeatDead
        # DRAIN_TICK and SWEEP_TICK are seconds; a tick that nobody has ever taken is not there at all.
        expr: >-
          max by (tick) (outbox_tick_overdue_seconds{tick=~"drain|sweep"}) > 60
          or (outbox_up == 1 unless on() outbox_tick_overdue_seconds{tick="drain"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No tick is taken; what no hint tells of waits.
          runbook: docs/runbook.md#outboxbeatdead

      - alert: OutboxBacklogOld
        # A row is due for seconds where there are hands; EFFECT_LEASE is one minute, and a killed worker's rows wait for it.
        expr: outbox_oldest_due_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Rows of {{ $labels.tenant }} have been due for {{ $value | humanizeDuration }}.
          runbook: docs/runbook.md#outboxbacklogold

      - alert: OutboxDrainStuck
        # A hole holds a drain for GAP_GRACE (30 s), an event that fails for POISON_TICKS (100 s at the least).
        expr: outbox_oldest_undrained_seconds > 300
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: An event of {{ $labels.tenant }} has waited for its drain for {{ $value | humanizeDuration }}.
          runbook: docs/runbook.md#outboxdrainstuck

      - alert: OutboxDeadLetters
        expr: >-
          sum by (kind) (outbox_dead_letters{kind!="event"}) > 0
          and sum by (kind) (delta(outbox_dead_letters{kind!="event"}[15m])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Dead letters of kind {{ $labels.kind }} become more.
          runbook: docs/runbook.md#outboxdeadletters

      - alert: OutboxDeadEvents
        expr: outbox_dead_letters{kind="event"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} events were parked: what they owe was never made.'
          runbook: docs/runbook.md#outboxdeadevents

      - alert: OutboxUnknownKind
        # The condition itself is UNKNOWN_KIND_ALARM (10 min) old already.
        expr: outbox_alarms{alarm="unknown_kind"} > 0
        labels: {severity: warning}
        annotations:
          summary: Rows wait for a worker that knows their kind or bot.
          runbook: docs/runbook.md#outboxunknownkind

      - alert: OutboxConsumerLag
        # CONSUMER_POLL grows to 60 s for an idle consumer, and an event's retries reach 15 min.
        expr: outbox_consumer_waiting_seconds > 1800
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Consumer {{ $labels.consumer }} of {{ $labels.tenant }} stands before an event of {{ $value | humanizeDuration }} ago.
          runbook: docs/runbook.md#outboxconsumerlag

      - alert: OutboxConsumerStopped
        expr: outbox_consumers_stopped > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} consumers wait for an operator; their caches may be wrong.'
          runbook: docs/runbook.md#outboxconsumerstopped

      - alert: OutboxFencedOut
        # A killed or stalled worker costs a few; a stream of them means that leases end under living workers.
        expr: rate(outbox_fenced_out_total[15m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Workers lose their rows while they work at them.
          runbook: docs/runbook.md#outboxfencedout

      - alert: OutboxHoles
        expr: rate(outbox_holes_filled_total[1h]) * 3600 > 20
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Writers die, or give up, between their number and their event.
          runbook: docs/runbook.md#outboxholes

      - alert: OutboxCounterBelowCursor
        expr: outbox_alarms{alarm="counter_below_cursor"} > 0
        labels: {severity: critical}
        annotations:
          summary: A tenant's counter stands below its cursor, as after a restore of an older copy.
          runbook: docs/runbook.md#outboxcounterbelowcursor

      - alert: OutboxClockOff
        # A process compares its clock once an hour.
        expr: max_over_time(outbox_alarms{alarm="clock_off"}[75m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A process's clock is off; messages expire early.
          runbook: docs/runbook.md#outboxclockoff

      - alert: OutboxSharedBroker
        expr: outbox_alarms{alarm="shared_broker"} > 0
        labels: {severity: warning}
        annotations:
          summary: Two deployments share one broker database.
          runbook: docs/runbook.md#outboxsharedbroker

      - alert: OutboxPausedLong
        expr: outbox_oldest_pause_seconds > 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Something has been paused for {{ $value | humanizeDuration }}.
          runbook: docs/runbook.md#outboxpausedlong

      - alert: OutboxSchemaPending
        expr: outbox_schema_steps_pending > 0
        # Workers apply the steps at their start.
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The database lacks {{ $value }} steps of the schema.
          runbook: docs/runbook.md#outboxschemapending

      - alert: OutboxUnknownLifecycleEvent
        expr: outbox_alarms{alarm="unknown_lifecycle_event"} > 0
        labels: {severity: warning}
        annotations:
          summary: A consumer waits for a process of a newer version.
          runbook: docs/runbook.md#outboxunknownlifecycleevent

      - alert: OutboxUnreadableRule
        expr: outbox_alarms{alarm="unreadable_rule"} > 0
        labels: {severity: critical}
        annotations:
          summary: A subscription cannot be read; what is drained meanwhile is not matched by it.
          runbook: docs/runbook.md#outboxunreadablerule
