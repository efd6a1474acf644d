"""The members that the API reference lists: those that a user calls or reads.

Listing a member promises to keep it, so a new one appears only when it is added here. `__init__` marks a class that
users construct with a signature of its own. Attributes are shown in this order, and methods in alphabetical order.
"""

MEMBERS = {
    "Appended": "event_id seq duplicate",
    "AsyncDurableTask": "step",
    "AuditReport": (
        "tenant_id now cursor_seq first_seq last_seq numbers rows found findings repairs mended floor more proven "
        "consistent"
    ),
    "BackfillReport": (
        "since until given already_had unknown pruned_tenants failed failures ended again repeated dropped unfinished "
        "with_failed_call former_subscribers ordered warnings"
    ),
    "Batch": "size wait max_bytes headers",
    "BatchCall": "id args kwargs retries request run fail retry succeed",
    "Board": "tenant_id board_id columns binding version",
    "Boards": (
        "archive_card bind board card cards create_board create_card delete_card label_card move_card remove_column "
        "rename_column restore_card unbind"
    ),
    "Call": "name id get revoke",
    "CallEndedError": "was_delivered",
    "Card": (
        "tenant_id card_id board title body state labels assignee link repo author bot bot_args changed_at "
        "archived_at deleted_at last_deleted_at label_changes version gone"
    ),
    "CardChanged": "card seqs",
    "Cause": "tenant_id event_id subscription depth",
    "ColumnChanged": "board cards",
    "Consumers": "all get letter letters reconcile register replay resolve retire skip state",
    "DeadLetter": (
        "kind tenant_id letter_id event_id seq parked_at attempts error_class error bot_id sub_id consumer_id replays "
        "retries"
    ),
    "DeadLetters": "until count discard page replay",
    "DurableTask": (
        "transactional retry_steps concurrency per_tenant ordering_key on_dead_letter unique_key unique_until "
        "debounce debounce_max step request transaction output tenant lifespan is_cancelled aapply_async adelay "
        "ahold_limit apply_async apply_async_on_commit areport_cost delay_on_commit hold_limit replace report_cost "
        "retry update_state"
    ),
    "Event": (
        "tenant_id seq event_id attributes data trace occurred_at recorded_at awaits_subscriber erased backfilled "
        "dropped backfilled_launches cause copy"
    ),
    "EventDetail": "event causes earlier",
    "EventPage": "events next_after looked reached stopped_early",
    "EventQuery": "erase page",
    "FollowedEvent": "tenant",
    "Ignored": "event_id kind reason",
    "Ingested": "event_id seq fresh",
    "LifecycleConsumer": "__init__ consumer_id poll_once register run start stop wake",
    "LifecycleEvent": (
        "event_type task_id deleted_at prior_column prior_status writer_process_id event_id tenant_id sequence "
        "occurred_at payload_version"
    ),
    "Limit": "name rate_limit burst concurrency per_tenant per_key until using",
    "LimitUse": "limit key cost",
    "Match": "sources types actions repos authors subject_states labels",
    "NoReplyYetError": "task_id signal_id",
    "Observation": (
        "event consumer_id own attempt replayed observed transaction tenant event_id deleted_at writer_process_id"
    ),
    "Observer": "consumer_id function start reconcile transactional idempotent time_limit all_tenants",
    "OutboxTest": (
        "__init__ tenant outbox fault is_cancelled is_exhausted now dead_letters advance append assert_dead "
        "assert_delivered assert_quiet backfill drain_and_run_all effect effects events publish run_for "
        "run_to_the_end set_versions subscribe with_faults"
    ),
    "OutboxTransaction": "session database published append on_commit",
    "OutputItem": "offset value task_id step part is_first",
    "OutputPage": "items has_ended",
    "Overview": (
        "now rows oldest_due due_tenants due wanted dead dead_by_class undrained oldest_undrained undrained_tenants "
        "ticks_overdue paused oldest_pause lags waiting consumers_stopped schema_steps_pending alarms conditions "
        "counts tasks relay schedules writes_refused unknown without"
    ),
    "Pause": "scope at by why until is_automatic",
    "PollReport": "tenant_id consumer_id poll observed failed superseded parked replayed reconciled more lag wait",
    "Projection": "effect_id tenant event board target attempt",
    "Reconciliation": "tenant consumer_id why cards ids",
    "Remains": "tasks events results unsearchable unsearchable_ids notes sections",
    "Resumed": "changed rows",
    "RetryLater": "__init__ delay",
    "Rows": "delete restore",
    "Run": "effect_id tenant event attempt transaction ahold_limit hold_limit",
    "Schedule": "tenant_id schedule_id cron timezone type data catch_up next_at last_at after",
    "SettleReport": "settled taken failed rows failures until ended warnings remains needs_despite undos "
    "asked_to_stop seen",
    "Signal": "name value id sent_at",
    "Start": "BEGINNING LATEST",
    "StartedWork": "subscription name state effect_id",
    "Steps": (
        "idempotency_key version add_undo call drop_undo now patched receive reply run set_progress sleep start "
        "transaction using wait_for"
    ),
    "StoredEvent": (
        "type subject data status started event_id tenant_id seq source action recorded_at cause erased data_text"
    ),
    "StoredTask": (
        "task_id tenant_id effect_id name queue state arguments retries error worker progress created_at due_at "
        "started_at finished_at run_time error_class error_at waits_for root_id batch_id batch_size kind subscription "
        "event_id suspended_at error_step held_at undone deadline tags continued stopped version state_labels batch"
    ),
    "StrictModeError": "key",
    "Subscription": (
        "tenant_id sub_id bot_id match repo mode consume_labels vars args_var enabled origin created_by horizon "
        "created_at paused delay other_matches catch_up for_all_tenants declared shared matches calls_task "
        "began_after begins_in_future"
    ),
    "TaskOutput": "write",
    "TaskProgress": "state value step done total",
    "TaskQuery": "change count_open_waits errors page signal versions",
    "TaskResult": "id state duplicate aget arevoke astate get",
    "TaskSignature": "aapply_async adelay apply_async delay set",
    "TypedTask": "name aapply_async adelay apply_async apply_async_on_commit delay delay_on_commit s si",
    "WholeLetter": "letter dead state row delivery",
}
