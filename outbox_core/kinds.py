"""The kinds of work that the engine runs for the outbox."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, cast

from outbox_core.engine.model.effect import LAUNCH, TASK

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.engine.extending import Kind


@cache
def all_kinds() -> Mapping[str, Kind]:
    """Return the kinds, for `Runtime.kinds`. Their code is imported on first use, because a sender runs no work."""
    from outbox_core.running.kind import Calls  # noqa: PLC0415 - see above
    from outbox_core.subscriptions.kind import Launches  # noqa: PLC0415 - see above

    # Their parameters have the features' types, which are narrower than those of the protocol.
    return cast("Mapping[str, Kind]", {TASK: Calls(), LAUNCH: Launches()})
