"""Stop tasks that keep calling themselves, which can end before a termination by tag has marked them.

For example, `sync` has the tag `user=42`, runs for a few milliseconds, and calls itself for the next page. The command
that terminates the tag stores a revocation for further calls of `sync` with that tag, and removes it when it has
finished. Meanwhile, the calls that tasks make are stored as revoked. An application's own calls need no such check.
"""

from __future__ import annotations

import json
from datetime import timedelta
from hashlib import sha256
from typing import TYPE_CHECKING

from outbox_core.common.ids import task_key
from outbox_core.common.tags import traced_entries
from outbox_core.engine.model.causes import UNDOING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.effect import NewTask

LOOP_STOP = timedelta(seconds=5)
"""How long such a revocation applies. The command renews it while it runs, and may be killed."""


def loop_key(tenant_id: str, name: str, entries: Sequence[str]) -> str:
    """Return the key of the revocation for a task's calls that have one tag or exactly these tags."""
    digest = sha256(json.dumps([name, sorted(entries)]).encode()).hexdigest()
    return task_key(tenant_id, digest[:32])


def loop_keys(call: NewTask) -> list[str]:
    """Return the keys of the revocations that apply to a call. An undo has none, because a filter never stops one."""
    entries = traced_entries(call.trace)
    if not (entries and call.place and call.place.root) or UNDOING in call.trace:
        return []
    selections = [*([entry] for entry in entries), entries]
    return [loop_key(call.tenant_id, call.bot_id, selection) for selection in selections]
