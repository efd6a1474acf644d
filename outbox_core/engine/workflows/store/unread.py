"""Log a warning for each task that has ended without reading all of its signals."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from outbox_core.common.ids import split_key, task_key
from outbox_core.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.store.effects import MongoEffectStore
    from outbox_core.engine.store.store import Tenant

_log = logging.getLogger("outbox.slice")


def report_unread_signals(store: Tenant, task_ids: Sequence[str]) -> None:
    """Log the signals that these tasks of one tenant have received, but have ended without reading."""
    log_unread(store.effects, [task_key(store.tenant_id, task_id) for task_id in task_ids])


def log_unread(effects: MongoEffectStore, effect_ids: Sequence[str]) -> None:
    """Log the unread signals of ended tasks, which may belong to several tenants. A TransientError is ignored."""
    with suppress(TransientError):
        for effect_id, names in effects.unread_signals(effect_ids).items():
            task_id = split_key(effect_id)[-1]
            listed = ", ".join(map(repr, dict.fromkeys(names)))
            _log.warning("task %s has ended without reading %d of its signals: %.500s", task_id, len(names), listed)
