"""Name the repeated launches that backfills make for one event and one subscription.

A launch is the effect that runs a bot or calls a task for an event. The last part of its id is its name. The first
launch is named after its subscription, and a repeated one is named `SUBSCRIPTION#TOKEN`. Events record launches by
these names.

A repeated launch gives values to its run through its trace context, which is stored unchanged.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import launch_key, split_key

if TYPE_CHECKING:
    from collections.abc import Iterable

REPEAT = "outbox_repeat"
"""The entry of a call's trace context that holds the token of its launch."""

WEBHOOK_ID = "outbox_webhook_id"
"""The trace entry with the id of the earlier launch whose `webhook-id` a delivery reuses."""

RECEIPTS_OF = "outbox_receipts_of"
"""The trace entry with the effect id of a dropped or moved call, whose `run_once` writes must not be made again."""

_SEPARATOR = "#"
_AFTER_SEPARATOR = "$"
"""The character after `_SEPARATOR`. It sorts before every character of an id, and so ends a range of launches."""

_TOKEN_CHARS = 16


class LaunchName(NamedTuple):
    """The name of one launch of an event. `repeat` is its token, or "" for the first launch."""

    sub_id: str
    repeat: str = ""

    @classmethod
    def parse(cls, text: str) -> LaunchName:
        """Read a name, or the name in a launch's id."""
        name = split_key(text)[-1]
        sub_id, _, repeat = name.partition(_SEPARATOR)
        return cls(sub_id, repeat) if sub_id else cls(name)

    def __str__(self) -> str:
        return f"{self.sub_id}{_SEPARATOR}{self.repeat}" if self.repeat else self.sub_id

    def key(self, tenant_id: str, event_id: str) -> str:
        """Return the launch's effect id."""
        return launch_key(tenant_id, event_id, str(self))

    def for_reason(self, why: str) -> LaunchName:
        """Return the name of the launch that an operator asks for with this reason."""
        return LaunchName(self.sub_id, _token(f"again {why}"))

    def after_drop(self) -> LaunchName:
        """Return the name of the launch that replaces this one if it was dropped. Every command computes the same."""
        return LaunchName(self.sub_id, _token(f"dropped {self.repeat}"))

    def before_drops(self, backfilled: Iterable[LaunchName]) -> LaunchName:
        """Return the original launch that this one replaces after any number of drops, or else this one.

        `backfilled` are the launches that the event lists.
        """
        replaced = {name.after_drop(): name for name in (LaunchName(self.sub_id), *backfilled)}
        original = self
        while original in replaced:
            original = replaced[original]
        return original


def launch_id_range(tenant_id: str, event_id: str, sub_id: str) -> tuple[str, str]:
    """Return the bounds of the ids of an event's launches for a subscription. The upper one is excluded."""
    first = launch_key(tenant_id, event_id, sub_id)
    return first, first + _AFTER_SEPARATOR


def _token(text: str) -> str:
    return sha256(text.encode(errors="replace")).hexdigest()[:_TOKEN_CHARS]
