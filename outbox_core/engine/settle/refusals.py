"""Fail a task whose outcome MongoDB can never accept, without running it again (E59)."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.engine.model.outcomes import Failed, settlement
from outbox_core.engine.workflows.ending import REFUSED_OUTCOME, calls_after_outcome, failing_after_run
from outbox_core.errors import InvalidInputError, TooLargeForCacheError, UnstorableRowError

if TYPE_CHECKING:
    from outbox_core.engine.model.job import Finished
    from outbox_core.engine.runtime import EngineRuntime

REFUSALS = (InvalidInputError, UnstorableRowError, TooLargeForCacheError, UnicodeEncodeError)
"""The errors that no retry can cure, if an outcome that is written alone causes them."""


def fail_refused(runtime: EngineRuntime, finished: Finished, error: Exception) -> bool:
    """Replace an outcome that MongoDB has refused with a failure, and return whether there is anything new to write.

    If the failure is refused too, each further call of this function drops one of its follow-on calls. The calls that
    report to chords are dropped last.
    """
    if finished.written or (finished.is_refused and not finished.follow_ons):
        return False
    if finished.is_refused:
        finished.follow_ons = finished.follow_ons[1:]
        return True
    effect = finished.job.effect
    failed = Failed(f"{REFUSED_OUTCOME}: {cause_of(error)}", definitive=True, error_class=type(error).__name__)
    settled = settlement(effect, failed, finished.job.now(), runtime.limits, jitter=1.0)
    finished.settlement = replace(settled, ran=finished.settlement.ran)
    finished.follow_ons = [
        *failing_after_run(runtime.entropy, effect, settled.error),
        *calls_after_outcome(runtime.entropy, effect, settled, ()),
    ]
    finished.is_refused = True
    return True


def cause_of(error: Exception) -> str:
    """Describe a refusal without the server's whole response, which may quote the document."""
    return str(error).partition(", full error")[0]
