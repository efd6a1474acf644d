"""What stands around every call of a bot or a projector: its span, its limit, and its count."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from typing import TYPE_CHECKING

from outbox_core.domain.errors import RetryLater
from outbox_core.domain.failures import log_failure, reraise_shutdown
from outbox_core.ports.telemetry import Count

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import timedelta

    from outbox_core.domain.effect import Effect
    from outbox_core.ports.runtime import Runtime


_log = logging.getLogger("outbox.run")


@contextmanager
def attempt(runtime: Runtime, effect: Effect, name: str, *not_failures: type[Exception]) -> Iterator[None]:
    """Enter the host's per-run scope, and log a failure inside it so that error trackers see the run's context."""
    with runtime.scope(name, effect.effect_id):
        try:
            yield
        except BaseException as error:
            reraise_shutdown(error)
            if not isinstance(error, (RetryLater, *not_failures)):
                log_failure(
                    _log, error, "%s failed on effect %s, attempt %d", name, effect.effect_id, effect.attempts + 1
                )
            raise


@contextmanager
def running(runtime: Runtime, effect: Effect, bot_id: str, limit: timedelta) -> Iterator[None]:
    """Hold for the block, which is interrupted after `limit`; however it ends, the run counts."""
    began = runtime.clock.monotonic()
    try:
        with runtime.spans.run(effect, bot_id), runtime.interrupt.limit(limit):
            yield
    finally:
        runtime.meters.count(Count.RUNS, 1, bot_id)
        runtime.meters.count(Count.RUN_SECONDS, runtime.clock.monotonic() - began, bot_id)
