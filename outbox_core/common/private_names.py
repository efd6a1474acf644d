"""The private names of other libraries that the outbox uses, and the public ones that it overrides or replaces.

A worker, beat and `outbox doctor` check those of the features that they use. `tests/architecture/test_private_names.py`
compares this list with the source.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple


class Library(NamedTuple):
    """A library's name on PyPI, and the range of versions that the outbox is tested with."""

    name: str
    lowest: str
    highest: str


@dataclass(frozen=True, slots=True)
class Uses:
    """The names that the outbox uses in one module or class."""

    owner: str
    """The module, or the module and a class after a colon."""
    attributes: str = ""
    """The names that the owner itself has, such as methods, separated by spaces."""
    in_code: str = ""
    """The names that exist only at run time, such as an instance's attributes. The owner's code must contain them."""
    since: str = ""
    """The first version that has the names, unless all have them."""
    if_loaded: bool = False
    """Whether the library is optional, so that only a process which has imported the module needs the names."""


PYTHON = Library("Python", "3.11", "3.14")

LIBRARIES = {
    "amqp": Library("amqp", "5.1.1", "5.4"),
    "asyncpg": Library("asyncpg", "0.30", "0.32"),
    "billiard": Library("billiard", "4.2.1", "4.3"),
    "celery": Library("celery", "5.5.3", "5.7"),
    "django": Library("django", "5.2", "6.0"),
    "flower": Library("flower", "2.0.1", "2.2"),
    "kombu": Library("kombu", "5.5.4", "5.7"),
    "pymongo": Library("pymongo", "4.13", "4.20"),
    "redis": Library("redis", "4.5.4", "8.1"),
    "sqlalchemy": Library("sqlalchemy", "2", "2.1"),
    "structlog": Library("structlog", "24.1", "26.1"),
    "tenant_schemas_celery": Library("tenant-schemas-celery", "5", "5.0"),
    "tornado": Library("tornado", "6.6", "6.6"),
}
"""By top-level package. Any other module belongs to Python."""

USED_THROUGH = {
    "amqp": ("kombu.transport.pyamqp",),
    "asyncpg": (),
    "django": ("outbox_core.django",),
    "flower": ("outbox_core.flower",),
    "pymongo.operations": ("outbox_core.local.memory",),
    "redis": ("kombu.transport.redis", "celery.backends.redis"),
    "sqlalchemy": (),
    "tornado": ("outbox_core.flower",),
}
"""The packages and modules that an application may import for itself, with the modules through which the outbox uses
them. A process needs their names only if it has imported one of those, or when it is given a SQL connection.
"""

USES = (
    # Celery's apps, tasks and canvases
    Uses("celery._state", "_get_active_apps _task_stack default_app get_current_app"),
    Uses("celery.app.amqp:AMQP", "_event_dispatcher"),
    Uses("celery.app.autoretry", in_code="_orig_run"),
    Uses("celery.app.base", in_code="_decorated task_fun"),
    Uses("celery.app.base:Celery", "_backend _fixups _get_backend send_task", "_backend_cache _pending _tasks"),
    Uses("celery.app.task:Task", "_app _get_exec_options _get_request replace retry"),
    Uses("celery.app.trace", "_install_stack_protection"),
    Uses("celery.bin.purge", "purge", if_loaded=True),
    Uses("celery.canvas", "_chain _chord"),
    Uses("celery.canvas:Signature", "_app freeze"),
    Uses("celery.canvas:_chain", "run"),
    Uses("celery.canvas:_chord", "apply_async run"),
    Uses("celery.canvas:group", "apply_async"),
    Uses("celery.local:Proxy", "_get_current_object"),
    Uses("celery.schedules:crontab", in_code="_orig_minute _orig_hour _orig_day_of_month _orig_month_of_year"),
    Uses("celery.schedules:crontab", in_code="_orig_day_of_week"),
    Uses("celery.utils.dispatch.signal:Signal", "_live_receivers", "lock receivers"),
    Uses("celery.utils.functional", "_regen", "_regen__done"),
    # Celery's results
    Uses("celery.backends.base:Backend", "_call_task_errbacks _ensure_not_eager _get_result_meta"),
    Uses("celery.backends.base:Backend", "_fail_chain", since="5.7"),
    Uses("celery.backends.base:KeyValueStoreBackend", "_forget _get_task_meta_for _store_result"),
    Uses("celery.backends.redis:RedisBackend", "_create_client _set ensure get set store_result", if_loaded=True),
    Uses("celery.backends.base:Backend", in_code="_cache _pending_messages"),
    Uses("celery.result:AsyncResult", "_maybe_set_cache", "_cache"),
    # Celery's worker and beat
    Uses("celery.beat:Scheduler", "apply_async apply_entry tick"),
    Uses("celery.bootsteps:Blueprint", in_code="on_start"),
    Uses("celery.concurrency.asynpool:AsynPool", "_track_child_process flush register_with_event_loop"),
    Uses("celery.concurrency.asynpool:AsynPool", "_on_hard_timeout _on_soft_timeout"),
    Uses("celery.concurrency.asynpool", in_code="_active_writes _all_inqueues _busy_workers _fileno_to_outq"),
    Uses("celery.concurrency.asynpool", in_code="_sentinel_poll _write_to handle_result_event outbound_buffer"),
    Uses("celery.concurrency.prefork:TaskPool", in_code="_pool"),
    Uses("celery.concurrency.thread:ApplyResult", in_code="f"),
    Uses("celery.events.dispatcher:EventDispatcher", "_publish", "on_send_buffered"),
    Uses("celery.worker.consumer.consumer:Consumer", "connect ensure_connected on_connection_error_after_connected"),
    Uses("celery.worker.consumer.consumer:Consumer", in_code="init_callback restart_count"),
    Uses("celery.worker.consumer.consumer:Consumer", in_code="timer_entries_before_start", since="5.7"),
    Uses("celery.worker.consumer.consumer:Consumer", "cancel_active_requests", since="5.7"),
    Uses("celery.worker.consumer.events:Events", "_close"),
    Uses("celery.worker.request:Request", "_announce_revoked _already_revoked _terminate_on_ack"),
    Uses("celery.worker.request:Request", "_already_cancelled", "_argsrepr _kwargsrepr"),
    Uses("celery.worker.worker:WorkController", "wait_for_soft_shutdown"),
    # billiard
    Uses("billiard.pool", "GUARANTEE_MESSAGE_CONSUMPTION_RETRY_LIMIT"),
    Uses("billiard.pool:ApplyResult", in_code="_accepted _job _soft_timeout _timeout"),
    Uses("billiard.pool:Pool", "_process_by_pid", "_cache _pool _putlock _result_handler state_handlers"),
    Uses("billiard.queues", in_code="_reader"),
    # kombu
    Uses("kombu.asynchronous.semaphore:LaxBoundedSemaphore", in_code="_waiting"),
    Uses("kombu.connection:Connection", "_closed create_transport ensure get_heartbeat_interval"),
    Uses("kombu.message:Message", in_code="_decoded_cache"),
    Uses("kombu.pidbox:Mailbox", "_publish_reply"),
    Uses("kombu.pidbox:Node", "reply"),
    Uses("kombu.resource:Resource", in_code="_dirty"),
    Uses("kombu.serialization:SerializerRegistry", in_code="_encoders"),
    Uses("kombu.transport.redis:Channel", "_brpop_read _connparams _get_pool _put_fanout", if_loaded=True),
    Uses("kombu.transport.redis:MultiChannelPoller", "get on_poll_start", "_channels", if_loaded=True),
    Uses("kombu.transport.redis:QoS", "ack append can_consume reject", if_loaded=True),
    Uses("kombu.transport.virtual:Channel", "_get _purge"),
    Uses("kombu.utils.functional", "sleep"),
    # The brokers' clients
    Uses("amqp.channel:Channel", "basic_qos", if_loaded=True),
    Uses("amqp.connection:Connection", "Transport collect drain_events", "_transport", if_loaded=True),
    Uses("amqp.transport:TCPTransport", "_read _setup_transport _shutdown_transport", if_loaded=True),
    Uses("amqp.transport:TCPTransport", in_code="_quick_recv _write", if_loaded=True),
    Uses("redis.connection:Connection", "_connect connect read_response send_packed_command", "_sock", if_loaded=True),
    Uses("redis.sentinel", in_code="sentinel_kwargs sentinel_manager sentinels", if_loaded=True),
    Uses("redis.connection:SSLConnection", "_connect", if_loaded=True),
    # PyMongo
    Uses("pymongo", "_csot"),
    Uses("pymongo._csot", "remaining"),
    Uses("pymongo.client_session:ClientSession", "_starting_transaction", "_implicit _transaction opts"),
    Uses("pymongo.client_session:ClientSession", "_process_response"),
    Uses("pymongo.client_session:TransactionOptions", in_code="_write_concern"),
    Uses("pymongo.command_cursor:CommandCursor", "_has_next"),
    Uses("pymongo.operations:UpdateOne", "_doc _filter _upsert"),
    Uses("pymongo.synchronous.aggregation", in_code="_performs_write"),
    Uses("pymongo.synchronous.change_stream", in_code="_cursor"),
    Uses("pymongo.synchronous.mongo_client:MongoClient", "_after_fork _checkout _get_topology _select_server"),
    Uses("pymongo.asynchronous.mongo_client:AsyncMongoClient", "_retryable_write"),
    Uses("pymongo.synchronous.mongo_client:MongoClient", "_retry_internal _retryable_read _retryable_write"),
    Uses("pymongo.synchronous.mongo_client:MongoClient", "_conn_for_reads _conn_from_server", "_topology"),
    Uses("pymongo.synchronous.mongo_client:MongoClient", "_get_bound_session", since="4.17"),
    Uses("pymongo.synchronous.mongo_client:MongoClient", in_code="is_run_command", since="4.17"),
    Uses("pymongo.synchronous.pool:Connection", in_code="supports_sessions compression_context"),
    # Django and SQL
    Uses("asyncpg.connection:Connection", "_addr _params", if_loaded=True),
    Uses("django.db.backends.base.base:BaseDatabaseWrapper", "run_and_clear_commit_hooks", if_loaded=True),
    Uses("django.db.models.base:Model", in_code="_meta _state", if_loaded=True),
    Uses("django.db.transaction:Atomic", "__enter__", "_from_testcase", if_loaded=True),
    Uses("django.test.utils", "_TestState", "saved_data", if_loaded=True),
    Uses("django.utils.connection:ConnectionProxy", in_code="_alias _connections", if_loaded=True),
    Uses("django.utils.functional:LazyObject", "_wrapped", if_loaded=True),
    Uses("sqlalchemy.engine.base:Connection", in_code="_dbapi_connection", if_loaded=True),
    Uses("sqlalchemy.orm.base", in_code="_sa_instance_state", if_loaded=True),
    Uses("sqlalchemy.orm.session", "_sessions", "_connections _flushing", if_loaded=True),
    Uses("tenant_schemas_celery.task", in_code="_schema_name", if_loaded=True),
    # Flower and logs
    Uses("flower.app", "Flower", if_loaded=True),
    Uses("structlog.stdlib", in_code="_record", if_loaded=True),
    Uses("tornado.template:Loader", "_create_template", if_loaded=True),
    # Python
    Uses("asyncio", "_set_running_loop"),
    Uses("asyncio:Future", "_callbacks"),
    Uses("asyncio:TaskGroup", in_code="_on_completed_fut"),
    Uses("asyncio:Timeout", "_on_timeout"),
    Uses("asyncio.tasks", "_release_waiter"),
    Uses("importlib", "_bootstrap"),
    Uses("importlib._bootstrap", "_module_locks", "_initializing"),
    Uses("logging", "_handlerList"),
    Uses("sys", "_current_frames"),
    Uses("warnings", "_warn_unawaited_coroutine"),
)
