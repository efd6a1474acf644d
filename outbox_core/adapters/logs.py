"""How log lines of our own processes look: plain, for a console, or JSON, each without the secrets of this process.

Every module logs through the standard library, so an application that embeds outbox_core keeps its own logs; what is
bound it can ask `outbox_core.log_context()`.
"""

from __future__ import annotations

import logging
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from outbox_core.domain.redaction import redact
from outbox_core.ports.log_context import log_context

if TYPE_CHECKING:
    from structlog.typing import EventDict

PLAIN, CONSOLE, JSON = "plain", "console", "json"


class RedactingFormatter(logging.Formatter):
    """Has another formatter make the line, its traceback included, and takes the secrets out (O07)."""

    def __init__(self, formatter: logging.Formatter) -> None:
        super().__init__()
        self._formatter = formatter

    def format(self, record: logging.LogRecord) -> str:
        """Return the line."""
        # A lone surrogate in an exception's message would make a log file's handler drop the whole record.
        return redact(self._formatter.format(record)).encode("utf-8", "backslashreplace").decode()


def formatter_of(log_format: str, plain: logging.Formatter | None = None) -> logging.Formatter:
    """Return the formatter of a format; `plain` is what a line looks like where none was asked for: else its text."""
    if log_format == PLAIN:
        return RedactingFormatter(plain or logging.Formatter())
    return RedactingFormatter(_structured(log_format))


def apply_format(logger: logging.Logger, log_format: str) -> None:
    """Have all handlers of a logger write in a format; what they wrote in before is the plain one."""
    for handler in logger.handlers:
        if not isinstance(handler.formatter, RedactingFormatter):
            handler.setFormatter(formatter_of(log_format, handler.formatter))


def set_up_logs(log_format: str, level: int = logging.WARNING) -> None:
    """Log to stderr in a format, in a process that is ours alone and that has no logs set up; a repeat does nothing."""
    root = logging.getLogger()
    if not root.handlers:
        handler = logging.StreamHandler()
        handler.setFormatter(formatter_of(log_format))
        root.addHandler(handler)
        root.setLevel(level)
        configure_structlog(log_format)


def configure_structlog(log_format: str) -> None:
    """Send what a bot logs through structlog the same way, unless somebody has configured structlog already."""
    if log_format == PLAIN:
        return
    import structlog  # noqa: PLC0415 - it takes as long to load as a short command; plain lines need none of it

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
        # The traceback alone: a richer one would show the values of local variables.
        renderer = ConsoleRenderer(colors=False, exception_formatter=plain_traceback)
    meta = ProcessorFormatter.remove_processors_meta
    return ProcessorFormatter(processors=[_fields, StackInfoRenderer(), format_exc_info, meta, renderer])


def _fields(_logger: object, _method: str, given: EventDict) -> EventDict:
    """Return a line's fields in their order: when, how grave, by whom, what, about what; no argument and no `extra`.

    What we have bound has the last word: a bot's own fields cannot pass for it.
    """
    record: logging.LogRecord = given["_record"]
    fields: EventDict = {
        "timestamp": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
        "level": record.levelname.lower(),
        "logger": record.name,
        "event": given.get("event"),
    }
    told = {**fields, **log_context()}
    return told | {name: one for name, one in given.items() if name not in told}
