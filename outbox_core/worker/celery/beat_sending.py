"""Keep beat sending durable entries while its broker is silent or down."""

from __future__ import annotations

import logging
import time
from functools import partial
from operator import call
from typing import TYPE_CHECKING, Any

from celery.beat import SchedulingError

from outbox_core.common.ids import is_built_in
from outbox_core.errors import TransientError
from outbox_core.tasks.canvas.collecting import collected
from outbox_core.tasks.sending.producer import UNANSWERED, BoundedProducer
from outbox_core.tasks.waits import NoAnswerError, NotTakenError
from outbox_core.worker.celery.internals.beat import wrap_sending

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.tasks.sending.broker import Broker

_logger = logging.getLogger("tasks.beat")
_RETRY_S = 1.0


class BeatSending:
    """Gives a scheduler's producer a deadline.

    Celery would wait, and then send each overdue entry once. So for an entry of an ordinary task, the first call in
    each silence is stored for `outbox.publish`, and further calls are skipped. Ticks are skipped, because workers run
    overdue ones. Each call that the broker refuses is stored. If MongoDB is unavailable too, beat tries both until one
    takes the call, or it has been sent twice without an answer.
    """

    def __init__(self, app: Any, broker: Broker) -> None:
        self._app = app
        self._broker = broker
        self._stored_in: dict[str, int] = {}
        """The silence in which each entry's call was last stored."""

    def start(self, scheduler: Any) -> None:
        """Replace the scheduler's producer, which connects before any entry is sent."""
        scheduler.producer = BoundedProducer(self._broker, verify=True)
        wrap_sending(scheduler, call, self._apply_async)

    def _apply_async(
        self,
        original: Callable[..., Any],
        entry: Any,
        producer: Any = None,
        advance: bool = True,  # noqa: FBT001, FBT002 - Celery's signature
        **options: Any,
    ) -> Any:
        was_unanswered = False
        while True:
            try:
                return original(entry, producer=producer, advance=advance, **options)
            except SchedulingError as error:
                failure = error.__context__
                if not isinstance(failure, NotTakenError) or (was_unanswered and failure.may_have_arrived):
                    raise
            was_unanswered |= failure.may_have_arrived
            advance = False
            send = partial(original, entry, producer=producer, advance=False, **options)
            try:
                return self._store(entry, send, failure, was_unanswered=was_unanswered)
            except TransientError as error:
                _logger.warning("neither the broker nor MongoDB takes the entry %s: %s", entry.name, error)
                time.sleep(_RETRY_S)

    def _store(self, entry: Any, send: Callable[[], Any], failure: NotTakenError, *, was_unanswered: bool) -> Any:
        silence = self._broker.deadline.silences
        is_overdue = isinstance(failure, NoAnswerError) and self._stored_in.get(entry.name) == silence
        if is_built_in(entry.task) or is_overdue:
            return self._app.AsyncResult("skipped")  # Beat only logs the id.
        with collected(self._app, self._app.conf.task_default_queue, follows=True) as canvas:
            result = send()
            if was_unanswered:
                for message in canvas.messages:
                    message.options[UNANSWERED] = True
        self._stored_in[entry.name] = silence
        _logger.warning("a worker will publish the entry %s, because that has failed: %s", entry.name, failure)
        return result
