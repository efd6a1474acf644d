"""Derive the id of a match's call from the id of the match, and the reverse.

A match is the launch of a subscribed task: an effect that is stored for an event, and calls the task. Until it has made
that call, operators see it as the task.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING
from uuid import NAMESPACE_URL, uuid5

from outbox_core.common.ids import task_key
from outbox_core.engine.model.repeats import REPEAT, LaunchName

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.engine.model.effect import Origin

_UUID5 = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-5[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}")


def call_id_of(launch_id: str) -> str:
    """Return the task id of the call that a launch makes."""
    return str(uuid5(NAMESPACE_URL, launch_id))


def call_key_of(tenant_id: str, launch_id: str) -> str:
    """Return the effect id of the call that a launch makes."""
    return task_key(tenant_id, call_id_of(launch_id))


def launch_id_of(tenant_id: str, origin: Origin, trace: Mapping[str, str]) -> str:
    """Return the id of the launch that has made a call with this origin and trace context."""
    return LaunchName(origin.sub_id, trace.get(REPEAT, "")).key(tenant_id, origin.event_id)


def may_be_call_id(task_id: str) -> bool:
    """Return whether a match's call could have this id. Celery's random ids cannot, which saves a search for them."""
    return _UUID5.fullmatch(task_id) is not None
