"""Give `outbox.accumulate` the retention of the task whose id it takes over, and whose result and tags it then has."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.engine.model.effect import ACCUMULATE

if TYPE_CHECKING:
    from collections.abc import Mapping

KEPT_AS = "outbox_kept_as"
"""The trace entry with the name of the task whose retention applies to a call, unless that is its own."""


def continued_retention(replaced: Mapping[str, Any], successor: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields with which the task that takes over an id keeps the retention of the replaced one."""
    if successor["bot_id"] != ACCUMULATE:
        return {}
    return {"trace": {**successor["trace"], KEPT_AS: replaced["bot_id"]}}
