"""Define the group of effects whose writes tend to fail together, and whose claims are therefore slowed together."""

from typing import NamedTuple


class WorkKind(NamedTuple):
    """The effects of one task or bot, in one tenant and stored queue."""

    tenant_id: str
    queue: str
    bot_id: str
