"""Plain, console and JSON log formats, with secrets redacted.

All modules use standard logging, so a host application keeps its own configuration. It can read the bound fields from
`outbox_core.log_context()`.

OUTBOX_LOG_FORMAT applies to workers, beat and the command line's stderr, but not to Flower or Celery's start-up banner.
The console and JSON formats omit task arguments, `extra` and a traceback's local variables.
"""

from __future__ import annotations

import logging
from datetime import UTC, datetime
from functools import cache
from typing import TYPE_CHECKING, Any

from celery import current_task

from outbox_core.common.ids import encodable
from outbox_core.common.redaction import redact, redact_text, redact_value
from outbox_core.common.terminal import printable
from outbox_core.common.user_code import SuppressErrors
from outbox_core.engine.telemetry.context import log_context

if TYPE_CHECKING:
    from collections.abc import Callable

    from structlog.typing import EventDict

PLAIN = "plain"
JSON = "json"

MASKED_TRACEBACK = "outbox_traceback"
"""The attribute of a record with a copy of its `exc_text`, which structlog discards."""

_OWN_LOGGERS = ("outbox.", "tasks.worker", "tasks.beat")


@cache
def escape_logs() -> None:
    """Keep terminal escapes out of the outbox's log lines, which quote errors and other text from outside.

    Unlike a filter, a record factory also covers the loggers and handlers that do not exist yet.
    """
    create = logging.getLogRecordFactory()

    def create_escaped(*args: object, **options: object) -> logging.LogRecord:
        record = create(*args, **options)
        if str(record.name).startswith(_OWN_LOGGERS):
            escape_record(record)
        return record

    logging.setLogRecordFactory(create_escaped)


def escape_record(record: logging.LogRecord) -> None:
    """Make a record's message and traceback printable. A harmless one keeps its arguments, for error trackers."""
    with SuppressErrors():  # The handler reports a message that cannot be formatted.
        message = record.getMessage()
        if (escaped := printable(message)) != message:
            record.msg, record.args = escaped, ()
        if isinstance(record.exc_info, tuple):
            text = record.exc_text or logging.Formatter().formatException(record.exc_info)
            if (escaped := printable(text)) != text:
                record.exc_text = escaped


class RedactingFormatter(logging.Formatter):
    """Redacts secrets from another formatter's output, including tracebacks."""

    def __init__(self, formatter: logging.Formatter, redacted: Callable[[str], str] = redact_text) -> None:
        super().__init__()
        self._redacted = redacted
        self._formatter = formatter

    def format(self, record: logging.LogRecord) -> str:
        """Format and redact the record."""
        # A lone surrogate in an exception's message would make a log file's handler drop the whole record.
        return encodable(self._redacted(self._formatter.format(record)))


def formatter_of(log_format: str, plain: logging.Formatter | None = None) -> logging.Formatter:
    """Return a redacting formatter. The plain format uses `plain`, or only the message by default."""
    if log_format == PLAIN:
        return RedactingFormatter(plain or logging.Formatter())
    # Its fields are redacted before they are quoted. It formats a traceback anew, and has no colours to keep.
    return RedactingFormatter(_structured(log_format), lambda text: printable(redact(text)))


def apply_format(logger: logging.Logger, log_format: str) -> None:
    """Set the format on a logger's handlers. The plain format wraps their existing formatters."""
    for handler in logger.handlers:
        if not isinstance(handler.formatter, RedactingFormatter):
            handler.setFormatter(formatter_of(log_format, handler.formatter))


def apply_structured_format(log_format: str) -> None:
    """Set the console or JSON format on the stream and file handlers of the root logger, and of Celery's loggers.

    Other handlers keep their formats. So does a formatter of the application's own class, which may hide data.
    """
    if log_format == PLAIN:
        return
    names = [name for name in logging.root.manager.loggerDict if name.partition(".")[0] == "celery"]
    for logger in [logging.root, *map(logging.getLogger, names)]:
        for handler in logger.handlers:
            is_stock = type(handler.formatter).__module__.partition(".")[0] in {"builtins", "logging", "celery"}
            if isinstance(handler, logging.StreamHandler) and is_stock:
                handler.setFormatter(formatter_of(log_format))


def set_up_logs(log_format: str, level: int = logging.WARNING) -> None:
    """Log to stderr unless logging is already configured. Only for the outbox's own processes."""
    escape_logs()
    root = logging.getLogger()
    if not root.handlers:
        handler = logging.StreamHandler()
        handler.setFormatter(formatter_of(log_format))
        root.addHandler(handler)
        root.setLevel(level)
        configure_structlog(log_format)


def configure_structlog(log_format: str) -> None:
    """Route bots' structlog output through standard logging, unless structlog is already configured."""
    if log_format == PLAIN:
        return
    import structlog  # noqa: PLC0415 - slow to import, and the plain format does not need it

    if structlog.is_configured():
        return
    structlog.configure(
        processors=[
            structlog.stdlib.filter_by_level,
            structlog.contextvars.merge_contextvars,
            structlog.stdlib.PositionalArgumentsFormatter(),
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
        cache_logger_on_first_use=True,
    )


def _structured(log_format: str) -> logging.Formatter:
    from structlog.dev import ConsoleRenderer, plain_traceback  # noqa: PLC0415 - as above
    from structlog.processors import JSONRenderer, StackInfoRenderer, format_exc_info  # noqa: PLC0415 - as above
    from structlog.stdlib import ProcessorFormatter  # noqa: PLC0415 - as above

    if log_format == JSON:
        renderer: Any = JSONRenderer()
    else:
        # Rich tracebacks would expose local variables.
        renderer = ConsoleRenderer(colors=False, exception_formatter=plain_traceback)
    meta = ProcessorFormatter.remove_processors_meta
    processors = [_masked_traceback, _fields, StackInfoRenderer(), format_exc_info, meta, _redacted, renderer]
    return ProcessorFormatter(processors=processors)


def _masked_traceback(_logger: object, _method: str, event_dict: EventDict) -> EventDict:
    """Use the traceback in which a run has hidden its call's secrets, instead of formatting the exception anew."""
    if text := getattr(event_dict["_record"], MASKED_TRACEBACK, ""):
        event_dict.pop("exc_info", None)
        event_dict["exception"] = text
    return event_dict


def _redacted(_logger: object, _method: str, event_dict: EventDict) -> EventDict:
    return {name: redact_value(value, name) for name, value in event_dict.items()}


def _fields(_logger: object, _method: str, event_dict: EventDict) -> EventDict:
    """Return the record's fields in output order, without `args` or `extra`.

    A bot's fields cannot override the standard fields or the log context.
    """
    record: logging.LogRecord = event_dict["_record"]
    fields: EventDict = {
        "timestamp": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
        "level": record.levelname.lower(),
        "logger": record.name,
        "event": event_dict.get("event"),
    }
    if current_task and current_task.request.id:  # An ordinary task has no log context.
        fields.update(task_id=current_task.request.id, task_name=current_task.name)
    reserved = {**fields, **log_context()}
    return reserved | {name: value for name, value in event_dict.items() if name not in reserved}
