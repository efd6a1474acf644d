"""The reads with which operators find the tasks and chords of a workflow."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from outbox_core.common.payload import stored_text

if TYPE_CHECKING:
    from collections.abc import Mapping


def member_ids(chord: Mapping[str, Any]) -> list[str]:
    """Return the task ids in the `shape` of a stored chord, which may be malformed."""
    return re.findall(r'"([^"]+)"', stored_text(chord, "shape"))
