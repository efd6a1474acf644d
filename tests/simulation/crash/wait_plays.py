"""Crash scenarios for an operator who ends a wait."""

from datetime import timedelta

from outbox_core.engine.model.dead_letters import AUDIT_WAIT_ENDED
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.operations.tasks.waits import WaitEnder
from tests.simulation.crash.step_plays import _SENT, _finishes, _note, _play, _row, _run, _stored, _task, _then


@_task
def waits_for_years(self):
    _note("saw", ("signal", self.step.receive("next", "item", timeout="3650d")))


def _end_wait(scene, actor):
    """A repeated command is a new operation."""
    request = OperatorRequest(by="operator", why="a test", operation=actor.runtime.entropy.token())
    as_of = scene.harness.now() + timedelta(seconds=1)
    WaitEnder(actor.faulty, actor.runtime, request, as_of, dry_run=False).change([StoredEffect(_row(scene))])


def _ended_and_audited(scene):
    yield from _finishes(signal=None)(scene)
    records = [
        one for one in scene.store.part(MongoAuditLog).rows(subject=_row(scene)["_id"]) if one.code == AUDIT_WAIT_ENDED
    ]
    changes = [entry for entry in _row(scene)["history"] if entry.get("by")]
    if not records or len(records) != len(changes):
        yield f"the wait was changed {len(changes)} times, with {len(records)} audit records"


OF_WAITS = (
    _play("end of a wait", _stored(waits_for_years, _run), _ended_and_audited, _then(_end_wait, _run), **_SENT),
)
