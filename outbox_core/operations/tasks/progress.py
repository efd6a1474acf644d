"""How far running tasks have come."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key
from outbox_core.common.payload import stored_text
from outbox_core.common.redaction import redact_value, without_values
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.states import State
from outbox_core.operations.explain.steps import describe_steps
from outbox_core.tasks.display import hidden_in, hides_arguments, json_text, one_line

if TYPE_CHECKING:
    from collections.abc import Iterable

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_values import StoredValue
    from outbox_core.store import Store

_KEY_PREFIX = "celery-task-meta-"
"""Celery's prefix for the key of a task's state in a result backend."""


def progress_of(store: Store, effects: Iterable[StoredEffect]) -> dict[str, str]:
    """Return a line for each running task that has one, by effect id, with at most one read.

    It is what this run last passed to `update_state` with the result backend "outbox", or else the last finished step.
    """
    running = [effect for effect in effects if effect.state == State.CLAIMED and not effect.is_reserved]
    values = store.results.values([_key(effect) for effect in running]) if running else {}
    lines = {one.effect_id: _reported(one, values.get(_key(one))) or _last_step(one) for one in running}
    return {effect_id: line for effect_id, line in lines.items() if line}


def _key(effect: StoredEffect) -> str:
    return _KEY_PREFIX + effect.task_id


def _reported(effect: StoredEffect, value: StoredValue | None) -> str:
    """Return what the current run passed to `update_state`, redacted, or "" if it has reported nothing."""
    if value is None or value.run != join_key(effect.tenant_id, effect.claim_id):
        return ""
    meta = read_message(value.text)
    state = stored_text(meta, "status")
    info = redact_value(meta.get("result"))
    if state == "STARTED" and isinstance(info, dict) and info.keys() == {"pid", "hostname"}:  # `task_track_started`
        return ""
    if info is None or hides_arguments(effect):
        return one_line(state)
    if isinstance(info, dict):
        text = ", ".join(f"{name}={json_text(item)}" for name, item in info.items())
    else:
        text = json_text(info)
    return one_line(without_values(f"{state} {text}", hidden_in(read_message(effect.message))))


def _last_step(effect: StoredEffect) -> str:
    steps = describe_steps(effect, effect.claimed_at)
    return f"finished step {len(steps)}: {steps[-1].label}" if steps else ""
