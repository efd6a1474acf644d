# Each alert has a firing and a non-firing case. Run: promtool test rules rules_test.yaml
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="outbox"}', values: '0x60'}
    alert_rule_test:
      - eval_time: 4m
        alertname: OutboxExporterDown
        exp_alerts:
          - exp_labels: {job: 'outbox', severity: 'warning'}
            exp_annotations: {summary: 'The metrics exporter is down; work continues unmonitored.', runbook: docs/runbook.md#outboxexporterdown}
  - interval: 1m
    input_series:
      - {series: 'up{job="outbox"}', values: '1 0 1x60'}
    alert_rule_test:
      - {eval_time: 4m, alertname: OutboxExporterDown, exp_alerts: []}
  - interval: 1m
    input_series: []
    alert_rule_test:
      - eval_time: 4m
        alertname: OutboxExporterDown
        exp_alerts:
          - exp_labels: {job: 'outbox', severity: 'warning'}
            exp_annotations: {summary: 'The metrics exporter is down; work continues unmonitored.', runbook: docs/runbook.md#outboxexporterdown}
  - interval: 1m
    input_series:
      - {series: 'outbox_up', values: '0x60'}
    alert_rule_test:
      - eval_time: 3m
        alertname: OutboxStoreDown
        exp_alerts:
          - exp_labels: {severity: 'critical'}
            exp_annotations: {summary: 'MongoDB is not responding; appends fail and nothing runs.', runbook: docs/runbook.md#outboxstoredown}
  - interval: 1m
    input_series:
      - {series: 'outbox_up', values: '1 0 1x60'}
    alert_rule_test:
      - {eval_time: 3m, alertname: OutboxStoreDown, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_up', values: '1x60'}
      - {series: 'outbox_snapshot_seconds', values: '0.1x60'}
      - {series: 'outbox_snapshot_age_seconds', values: '7+60x60'}
    alert_rule_test:
      - {eval_time: 2m, alertname: OutboxStoreDown, exp_alerts: []}
      - eval_time: 4m
        alertname: OutboxStoreDown
        exp_alerts:
          - exp_labels: {severity: 'critical'}
            exp_annotations: {summary: 'MongoDB is not responding; appends fail and nothing runs.', runbook: docs/runbook.md#outboxstoredown}
  - interval: 1m
    input_series:
      - {series: 'outbox_up', values: '1x60'}
      - {series: 'outbox_snapshot_seconds', values: '20x60'}
      - {series: 'outbox_snapshot_age_seconds', values: '220x60'}
    alert_rule_test:
      - {eval_time: 4m, alertname: OutboxStoreDown, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_up', values: '1x60'}
      - {series: 'outbox_tick_overdue_seconds{tick="drain"}', values: '70+60x60'}
    alert_rule_test:
      - eval_time: 5m
        alertname: OutboxTicksOverdue
        exp_alerts:
          - exp_labels: {tick: 'drain', severity: 'critical'}
            exp_annotations: {summary: 'Ticks are not running; retries and recovery are delayed.', runbook: docs/runbook.md#outboxticksoverdue}
  - interval: 1m
    input_series:
      - {series: 'outbox_up', values: '1x60'}
      - {series: 'outbox_tick_overdue_seconds{tick="drain"}', values: '0 4 60 9x60'}
      - {series: 'outbox_tick_overdue_seconds{tick="prune"}', values: '900x60'}
    alert_rule_test:
      - {eval_time: 5m, alertname: OutboxTicksOverdue, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_up', values: '1x60'}
    alert_rule_test:
      - eval_time: 5m
        alertname: OutboxTicksOverdue
        exp_alerts:
          - exp_labels: {severity: 'critical'}
            exp_annotations: {summary: 'Ticks are not running; retries and recovery are delayed.', runbook: docs/runbook.md#outboxticksoverdue}
  - interval: 1m
    input_series:
      - {series: 'outbox_up', values: '0x60'}
    alert_rule_test:
      - {eval_time: 5m, alertname: OutboxTicksOverdue, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_oldest_due_seconds{tenant="acme"}', values: '310+60x60'}
    alert_rule_test:
      - eval_time: 12m
        alertname: OutboxBacklogOld
        exp_alerts:
          - exp_labels: {tenant: 'acme', severity: 'warning'}
            exp_annotations: {summary: 'Effects of acme have been due for 17m 10s.', runbook: docs/runbook.md#outboxbacklogold}
  - interval: 1m
    input_series:
      - {series: 'outbox_oldest_due_seconds{tenant="acme"}', values: '299x60'}
    alert_rule_test:
      - {eval_time: 12m, alertname: OutboxBacklogOld, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_oldest_undrained_seconds{tenant="acme"}', values: '310+60x60'}
    alert_rule_test:
      - eval_time: 12m
        alertname: OutboxDrainStuck
        exp_alerts:
          - exp_labels: {tenant: 'acme', severity: 'critical'}
            exp_annotations: {summary: 'An event of acme has been undrained for 17m 10s.', runbook: docs/runbook.md#outboxdrainstuck}
  - interval: 1m
    input_series:
      - {series: 'outbox_oldest_undrained_seconds{tenant="acme"}', values: '140x60'}
    alert_rule_test:
      - {eval_time: 12m, alertname: OutboxDrainStuck, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_dead_letters{kind="effect"}', values: '0x5 5+5x60'}
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxDeadLetters
        exp_alerts:
          - exp_labels: {kind: 'effect', severity: 'warning'}
            exp_annotations: {summary: 'Dead letters of kind effect are increasing.', runbook: docs/runbook.md#outboxdeadletters}
  - interval: 1m
    input_series:
      - {series: 'outbox_dead_letters{kind="effect"}', values: '7x60'}
    alert_rule_test:
      - {eval_time: 10m, alertname: OutboxDeadLetters, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_dead_letters{kind="event"}', values: '2x60'}
    alert_rule_test:
      - eval_time: 5m
        alertname: OutboxDeadEvents
        exp_alerts:
          - exp_labels: {kind: 'event', severity: 'critical'}
            exp_annotations: {summary: '2 events were dead-lettered without creating their effects.', runbook: docs/runbook.md#outboxdeadevents}
  - interval: 1m
    input_series:
      - {series: 'outbox_dead_letters{kind="event"}', values: '0x60'}
      - {series: 'outbox_dead_letters{kind="effect"}', values: '9x60'}
    alert_rule_test:
      - {eval_time: 5m, alertname: OutboxDeadEvents, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_alarms{alarm="unknown_kind"}', values: '1x60'}
    alert_rule_test:
      - eval_time: 1m
        alertname: OutboxUnknownKind
        exp_alerts:
          - exp_labels: {alarm: 'unknown_kind', severity: 'warning'}
            exp_annotations: {summary: 'Effects are waiting for a worker that knows their kind or name.', runbook: docs/runbook.md#outboxunknownkind}
  - interval: 1m
    input_series:
      - {series: 'outbox_alarms{alarm="unknown_kind"}', values: '0x60'}
      - {series: 'outbox_alarms{alarm="dead_event"}', values: '1x60'}
    alert_rule_test:
      - {eval_time: 1m, alertname: OutboxUnknownKind, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_consumer_waiting_seconds{tenant="acme",consumer="cache"}', values: '1860+60x60'}
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxConsumerLag
        exp_alerts:
          - exp_labels: {tenant: 'acme', consumer: 'cache', severity: 'warning'}
            exp_annotations: {summary: 'Consumer cache of acme has not processed an event from 41m 0s ago.', runbook: docs/runbook.md#outboxconsumerlag}
  - interval: 1m
    input_series:
      - {series: 'outbox_consumer_waiting_seconds{tenant="acme",consumer="cache"}', values: '1700x60'}
    alert_rule_test:
      - {eval_time: 10m, alertname: OutboxConsumerLag, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_consumers_stopped', values: '1x60'}
    alert_rule_test:
      - eval_time: 3m
        alertname: OutboxConsumerStopped
        exp_alerts:
          - exp_labels: {severity: 'critical'}
            exp_annotations: {summary: '1 consumers are stopped and need an operator; their caches may be stale.', runbook: docs/runbook.md#outboxconsumerstopped}
  - interval: 1m
    input_series:
      - {series: 'outbox_consumers_stopped', values: '0x60'}
    alert_rule_test:
      - {eval_time: 3m, alertname: OutboxConsumerStopped, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_fenced_out_total', values: '0+10x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: OutboxFencedOut
        exp_alerts:
          - exp_labels: {severity: 'warning'}
            exp_annotations: {summary: 'Workers are losing their claims on running effects.', runbook: docs/runbook.md#outboxfencedout}
  - interval: 1m
    input_series:
      - {series: 'outbox_fenced_out_total', values: '0x10 8x60'}
    alert_rule_test:
      - {eval_time: 30m, alertname: OutboxFencedOut, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_holes_filled_total', values: '0+1x90'}
    alert_rule_test:
      - eval_time: 59m
        alertname: OutboxHoles
        exp_alerts:
          - exp_labels: {severity: 'warning'}
            exp_annotations: {summary: 'Writers are leaving gaps in the event log.', runbook: docs/runbook.md#outboxholes}
  - interval: 1m
    input_series:
      - {series: 'outbox_holes_filled_total', values: '0x10 3x90'}
    alert_rule_test:
      - {eval_time: 59m, alertname: OutboxHoles, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_alarms{alarm="counter_below_cursor"}', values: '1x60'}
    alert_rule_test:
      - eval_time: 1m
        alertname: OutboxCounterBelowCursor
        exp_alerts:
          - exp_labels: {alarm: 'counter_below_cursor', severity: 'critical'}
            exp_annotations: {summary: 'A tenant''s sequence counter is below its cursor, possibly after a restore.', runbook: docs/runbook.md#outboxcounterbelowcursor}
  - interval: 1m
    input_series:
      - {series: 'outbox_alarms{alarm="counter_below_cursor"}', values: '0x60'}
    alert_rule_test:
      - {eval_time: 1m, alertname: OutboxCounterBelowCursor, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_oldest_pause_seconds', values: '90000x60'}
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxPausedLong
        exp_alerts:
          - exp_labels: {severity: 'warning'}
            exp_annotations: {summary: 'A pause has been active for 1d 1h 0m 0s.', runbook: docs/runbook.md#outboxpausedlong}
  - interval: 1m
    input_series:
      - {series: 'outbox_oldest_pause_seconds', values: '80000x60'}
    alert_rule_test:
      - {eval_time: 10m, alertname: OutboxPausedLong, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_schema_steps_pending', values: '1x60'}
    alert_rule_test:
      - eval_time: 15m
        alertname: OutboxSchemaPending
        exp_alerts:
          - exp_labels: {severity: 'warning'}
            exp_annotations: {summary: 'The database is missing 1 schema steps.', runbook: docs/runbook.md#outboxschemapending}
  - interval: 1m
    input_series:
      - {series: 'outbox_schema_steps_pending', values: '1x5 0x60'}
    alert_rule_test:
      - {eval_time: 15m, alertname: OutboxSchemaPending, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_alarms{alarm="unknown_lifecycle_event"}', values: '1x60'}
    alert_rule_test:
      - eval_time: 1m
        alertname: OutboxUnknownLifecycleEvent
        exp_alerts:
          - exp_labels: {alarm: 'unknown_lifecycle_event', severity: 'warning'}
            exp_annotations: {summary: 'A consumer needs an upgrade to read a new lifecycle event type.', runbook: docs/runbook.md#outboxunknownlifecycleevent}
  - interval: 1m
    input_series:
      - {series: 'outbox_alarms{alarm="unknown_lifecycle_event"}', values: '0x60'}
    alert_rule_test:
      - {eval_time: 1m, alertname: OutboxUnknownLifecycleEvent, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_alarms{alarm="unreadable_rule"}', values: '1x60'}
    alert_rule_test:
      - eval_time: 1m
        alertname: OutboxUnreadableRule
        exp_alerts:
          - exp_labels: {alarm: 'unreadable_rule', severity: 'critical'}
            exp_annotations: {summary: 'A subscription cannot be decoded and is missing events.', runbook: docs/runbook.md#outboxunreadablerule}
  - interval: 1m
    input_series:
      - {series: 'outbox_alarms{alarm="unreadable_rule"}', values: '0x60'}
      - {series: 'outbox_alarms{alarm="dead_event"}', values: '1x60'}
    alert_rule_test:
      - {eval_time: 1m, alertname: OutboxUnreadableRule, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_alarms{alarm="unconsumed_queue"}', values: '1x10 0x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: OutboxUnconsumedQueue
        exp_alerts:
          - exp_labels: {alarm: 'unconsumed_queue', severity: 'warning'}
            exp_annotations: {summary: 'A queue has due effects and no worker.', runbook: docs/runbook.md#outboxunconsumedqueue}
      - {eval_time: 20m, alertname: OutboxUnconsumedQueue, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_alarms{alarm="undelivered"}', values: '1x10 0x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: OutboxUndelivered
        exp_alerts:
          - exp_labels: {alarm: 'undelivered', severity: 'warning'}
            exp_annotations: {summary: 'The broker or the result backend does not take what tasks send.', runbook: docs/runbook.md#outboxundelivered}
      - {eval_time: 20m, alertname: OutboxUndelivered, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_alarms{alarm="failing_write"}', values: '1x10 0x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: OutboxFailingWrite
        exp_alerts:
          - exp_labels: {alarm: 'failing_write', severity: 'warning'}
            exp_annotations: {summary: 'Tasks wait because a write keeps failing.', runbook: docs/runbook.md#outboxfailingwrite}
      - {eval_time: 20m, alertname: OutboxFailingWrite, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_alarms{alarm="long_event_chain"}', values: '1x10 0x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: OutboxLongEventChain
        exp_alerts:
          - exp_labels: {alarm: 'long_event_chain', severity: 'warning'}
            exp_annotations: {summary: 'Subscribers may be publishing events in a loop.', runbook: docs/runbook.md#outboxlongeventchain}
      - {eval_time: 20m, alertname: OutboxLongEventChain, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_alarms{alarm="unreadable_schedule"}', values: '1x10 0x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: OutboxUnreadableSchedule
        exp_alerts:
          - exp_labels: {alarm: 'unreadable_schedule', severity: 'warning'}
            exp_annotations: {summary: 'A stored schedule is invalid and does nothing.', runbook: docs/runbook.md#outboxunreadableschedule}
      - {eval_time: 20m, alertname: OutboxUnreadableSchedule, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_alarms{alarm="failed_check"}', values: '1x10 0x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: OutboxFailedCheck
        exp_alerts:
          - exp_labels: {alarm: 'failed_check', severity: 'warning'}
            exp_annotations: {summary: 'The outbox does not do what some code says.', runbook: docs/runbook.md#outboxfailedcheck}
      - {eval_time: 20m, alertname: OutboxFailedCheck, exp_alerts: []}
  # One deployment must not hide the faults of another.
  - interval: 1m
    input_series:
      - {series: 'outbox_up{namespace="live"}', values: '1x60'}
      - {series: 'outbox_up{namespace="staging"}', values: '1x60'}
      - {series: 'outbox_tick_overdue_seconds{namespace="staging",tick="drain"}', values: '0x60'}
      - {series: 'outbox_dead_letters{namespace="live",kind="launch"}', values: '0+1x60'}
      - {series: 'outbox_dead_letters{namespace="staging",kind="launch"}', values: '600-10x60'}
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxTicksOverdue
        exp_alerts:
          - exp_labels: {namespace: 'live', severity: 'critical'}
            exp_annotations: {summary: 'Ticks are not running; retries and recovery are delayed.', runbook: docs/runbook.md#outboxticksoverdue}
      - eval_time: 20m
        alertname: OutboxDeadLetters
        exp_alerts:
          - exp_labels: {namespace: 'live', kind: 'launch', severity: 'warning'}
            exp_annotations: {summary: 'Dead letters of kind launch are increasing.', runbook: docs/runbook.md#outboxdeadletters}
  - interval: 1m
    input_series:
      - {series: 'outbox_relay_oldest_seconds', values: '0+60x60'}
      - {series: 'outbox_relay_up', values: '1 0 1x60'}
    alert_rule_test:
      - {eval_time: 3m, alertname: OutboxRelayStuck, exp_alerts: []}
      - {eval_time: 4m, alertname: OutboxRelayUnreadable, exp_alerts: []}
      - eval_time: 5m
        alertname: OutboxRelayStuck
        exp_alerts:
          - exp_labels: {severity: 'critical'}
            exp_annotations: {summary: 'A call has waited in PostgreSQL for 5m 0s.', runbook: docs/runbook.md#outboxrelaystuck}
  - interval: 1m
    input_series:
      - {series: 'outbox_relay_up', values: '0x60'}
    alert_rule_test:
      - eval_time: 4m
        alertname: OutboxRelayUnreadable
        exp_alerts:
          - exp_labels: {severity: 'warning'}
            exp_annotations: {summary: "The relay's backlog cannot be read from PostgreSQL.", runbook: docs/runbook.md#outboxrelayunreadable}
  - interval: 1m
    input_series:
      - {series: 'outbox_schedule_overdue_seconds', values: '0+60x60'}
      - {series: 'outbox_schedules_failing', values: '0 0 0 1x60'}
    alert_rule_test:
      - {eval_time: 4m, alertname: OutboxScheduleOverdue, exp_alerts: []}
      - {eval_time: 4m, alertname: OutboxScheduleFailing, exp_alerts: []}
      - eval_time: 6m
        alertname: OutboxScheduleOverdue
        exp_alerts:
          - exp_labels: {severity: 'critical'}
            exp_annotations: {summary: 'A periodic task is 6m 0s overdue.', runbook: docs/runbook.md#outboxscheduleoverdue}
      - eval_time: 6m
        alertname: OutboxScheduleFailing
        exp_alerts:
          - exp_labels: {severity: 'warning'}
            exp_annotations: {summary: 'Periodic tasks that keep failing: 1.', runbook: docs/runbook.md#outboxschedulefailing}
  # While MongoDB refuses writes, only that alert fires. Another deployment keeps its own.
  - interval: 1m
    input_series:
      - {series: 'outbox_writes_refused{namespace="live"}', values: '1x60'}
      - {series: 'outbox_writes_refused{namespace="test"}', values: '0x60'}
      - {series: 'outbox_tick_overdue_seconds{namespace="live",tick="drain"}', values: '900x60'}
      - {series: 'outbox_tick_overdue_seconds{namespace="test",tick="drain"}', values: '900x60'}
      - {series: 'outbox_oldest_due_seconds{namespace="live",tenant="acme"}', values: '900x60'}
      - {series: 'outbox_schedule_overdue_seconds{namespace="live"}', values: '900x60'}
      - {series: 'outbox_relay_oldest_seconds{namespace="live"}', values: '900x60'}
      - {series: 'outbox_oldest_undrained_seconds{namespace="live",tenant="acme"}', values: '900x60'}
      - {series: 'outbox_consumer_waiting_seconds{namespace="live",tenant="acme",consumer="search"}', values: '1900x60'}
      - {series: 'outbox_alarms{namespace="live",alarm="unconsumed_queue"}', values: '1x60'}
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxWritesRefused
        exp_alerts:
          - exp_labels: {namespace: 'live', severity: 'critical'}
            exp_annotations: {summary: 'MongoDB answers reads but refuses writes; calls fail and nothing runs.', runbook: docs/runbook.md#outboxwritesrefused}
      - eval_time: 10m
        alertname: OutboxTicksOverdue
        exp_alerts:
          - exp_labels: {namespace: 'test', tick: 'drain', severity: 'critical'}
            exp_annotations: {summary: 'Ticks are not running; retries and recovery are delayed.', runbook: docs/runbook.md#outboxticksoverdue}
      - {eval_time: 10m, alertname: OutboxBacklogOld, exp_alerts: []}
      - {eval_time: 10m, alertname: OutboxScheduleOverdue, exp_alerts: []}
      - {eval_time: 10m, alertname: OutboxRelayStuck, exp_alerts: []}
      - {eval_time: 10m, alertname: OutboxDrainStuck, exp_alerts: []}
      - {eval_time: 10m, alertname: OutboxConsumerLag, exp_alerts: []}
      - {eval_time: 10m, alertname: OutboxUnconsumedQueue, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_writes_refused', values: '0 1 0x60'}
    alert_rule_test:
      - {eval_time: 3m, alertname: OutboxWritesRefused, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'outbox_oldest_wait_seconds{name="shop.order",kind="wait_for",step="courier"}', values: '0+60x60'}
      - {series: 'outbox_oldest_wait_seconds{name="shop.order",kind="sleep",step="review"}', values: '9000x60'}
      - {series: 'outbox_oldest_wait_seconds{name="shop.cart",kind="receive",step="next"}', values: '9000x60'}
      - {series: 'outbox_oldest_unread_signal_seconds{name="shop.cart",place="window"}', values: '0+60x60'}
      - {series: 'outbox_held_workflows{name="shop.order"}', values: '2x60'}
      - {series: 'outbox_held_workflows{name="shop.cart"}', values: '1 1 stale'}
    alert_rule_test:
      - {eval_time: 10m, alertname: OutboxWaitLong, exp_alerts: []}
      - eval_time: 11m
        alertname: OutboxWaitLong
        exp_alerts:
          - exp_labels: {name: 'shop.order', kind: 'wait_for', step: 'courier', severity: 'info'}
            exp_annotations: {summary: 'A call of shop.order has waited in step courier for 11m 0s.', runbook: docs/runbook.md#outboxwaitlong}
      - {eval_time: 15m, alertname: OutboxSignalsUnread, exp_alerts: []}
      - eval_time: 16m
        alertname: OutboxSignalsUnread
        exp_alerts:
          - exp_labels: {name: 'shop.cart', place: 'window', severity: 'warning'}
            exp_annotations: {summary: 'A signal in a call of shop.cart has been unread for 16m 0s.', runbook: docs/runbook.md#outboxsignalsunread}
      - {eval_time: 4m, alertname: OutboxWorkflowsHeld, exp_alerts: []}
      - eval_time: 5m
        alertname: OutboxWorkflowsHeld
        exp_alerts:
          - exp_labels: {name: 'shop.order', severity: 'warning'}
            exp_annotations: {summary: 'Calls of shop.order that are held: 2.', runbook: docs/runbook.md#outboxworkflowsheld}
