"""Define the group of effects whose writes tend to fail together, and whose claims are therefore slowed together."""

from typing import NamedTuple

MAX_GROUP_BYTES = 2_000_000
"""The size of the largest group of effects that one transaction writes.

A transaction may use about 15% of MongoDB's cache, which is at least 256 MB, and needs several times its size there.
"""


class WorkKind(NamedTuple):
    """The effects of one task or bot, in one tenant and stored queue."""

    tenant_id: str
    queue: str
    bot_id: str


class Startable(NamedTuple):
    """A task that is due once it is stored."""

    task_id: str
    work: WorkKind
    rank: int
