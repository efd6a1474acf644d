"""Keep the last lines that a run logs, and hide its secrets in the lines that Celery logs about it."""

from __future__ import annotations

import logging
import time
import traceback
from collections import deque
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, NamedTuple

from billiard.process import current_process
from celery.app import trace

from outbox_core.common.ids import encodable, is_built_in
from outbox_core.common.redaction import may_have_secret, redact_text
from outbox_core.common.user_code import catchable
from outbox_core.tasks.current import current_attempt
from outbox_core.telemetry.logs import MASKED_TRACEBACK, escape_record

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

MAX_LINES = 30
MAX_LINE_CHARS = 300

_SHOWN_BY_CELERY = ("return_value", "args", "kwargs", "exc", "traceback")


def is_prefork_process() -> bool:
    """Return whether this is a process of the prefork pool. Celery's `current_process_index` imports on each call."""
    return getattr(current_process(), "index", None) is not None


class _Line(NamedTuple):
    """A record, and its message as it was when it was logged. The application's filters may have replaced it since."""

    record: logging.LogRecord
    template: object
    args: object
    message: str


class RunLog:
    """The last records of one run, at the levels that the worker logs."""

    def __init__(self) -> None:
        self._lines: deque[_Line] = deque(maxlen=MAX_LINES)

    @contextmanager
    def capturing(self) -> Iterator[None]:
        """Keep the records of this context. In a prefork process, also keep those of the task's threads.

        A record factory sees them without any change to handlers or levels.
        """
        factory = logging.getLogRecordFactory()
        if not isinstance(factory, _CapturingFactory):
            logging.setLogRecordFactory(_CapturingFactory(factory))
        if is_prefork_process():
            _of_process[:] = [self]
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)
            _of_process.clear()

    def add(self, record: logging.LogRecord) -> None:
        """Keep a record, unless it is Celery's report of the outcome."""
        is_repeated = bool(self._lines) and self._lines[-1].record is record  # The application wrapped the factory.
        if record.name not in {None, trace.logger.name} and not is_repeated:
            self._lines.append(_Line(record, record.msg, record.args, _message(record)))

    def clear(self) -> None:
        """Drop the records, which keep their arguments and exceptions alive."""
        self._lines.clear()

    def text(self, hidden: Sequence[str]) -> str:
        """Return the lines without secrets. Times are in UTC."""
        return "\n".join(
            _format(line, hidden) for line in list(self._lines) if line.message.strip() or line.record.exc_info
        )


_current: ContextVar[RunLog | None] = ContextVar("outbox_run_log", default=None)
_of_process: list[RunLog] = []


class _CapturingFactory:
    def __init__(self, create: Callable[..., logging.LogRecord]) -> None:
        self._create = create

    def __call__(self, *args: Any, **kwargs: Any) -> logging.LogRecord:
        record = self._create(*args, **kwargs)
        if log := _current.get() or next(iter(_of_process), None):
            log.add(record)
        return record


def _message(record: logging.LogRecord) -> str:
    try:
        return record.getMessage()
    except catchable():  # The handler reports it, as it would without the outbox.
        return "(a message that could not be formatted)"


def _format(line: _Line, hidden: Sequence[str]) -> str:
    record = line.record
    is_unchanged = record.msg is line.template and record.args is line.args
    message = line.message if is_unchanged else _message(record)
    if isinstance(record.exc_info, tuple):
        for error in record.exc_info[1:2]:
            if isinstance(error, BaseException):
                message += f" ({''.join(traceback.format_exception_only(error)).strip()})"
    message = " ".join(redact_text(message, hidden).split())
    text = encodable(f"{time.strftime('%H:%M:%S', time.gmtime(record.created))} {record.levelname} {message}")
    return text if len(text) <= MAX_LINE_CHARS else text[: MAX_LINE_CHARS - 1] + "…"


def adjust_tracer_record(record: logging.LogRecord) -> bool:
    """Hide secrets and terminal escapes in a record of Celery's tracer, and say why the outbox has raised `Ignore`."""
    attempt = current_attempt.get()
    if attempt is None or not isinstance(record.args, dict):
        return True
    if record.levelno <= logging.INFO and is_built_in(attempt.task.name):
        return bool(trace.logger.isEnabledFor(logging.DEBUG))
    if attempt.ended_as and record.msg == trace.LOG_IGNORED.strip():
        record.args["description"] = attempt.ended_as
    for name in _SHOWN_BY_CELERY:
        if isinstance(record.args.get(name), str):
            record.args[name] = redact_text(record.args[name], attempt.hidden)
    if isinstance(record.exc_info, tuple) and record.exc_info[1] is not None:
        text = logging.Formatter().formatException(record.exc_info)
        if may_have_secret(text, attempt.hidden) and (redacted := redact_text(text, attempt.hidden)) != text:
            record.exc_text = vars(record)[MASKED_TRACEBACK] = redacted
    escape_record(record)
    return True
