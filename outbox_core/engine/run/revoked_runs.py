"""Tell the processes of a worker's pool which of their runs were revoked, without a message or a command."""

from __future__ import annotations

import hashlib
import mmap
from itertools import cycle
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from outbox_core.engine.model.job import Job

_DIGEST_BYTES = 16
_SLOTS = 4_096


class RevokedRuns:
    """The latest revoked runs, in memory that forked processes share. The worker's main process adds them."""

    def __init__(self) -> None:
        self._digests = mmap.mmap(-1, _SLOTS * _DIGEST_BYTES)
        self._offsets = cycle(range(0, len(self._digests), _DIGEST_BYTES))
        self._is_kept = mmap.mmap(-1, 1)

    @property
    def is_kept(self) -> bool:
        """Whether a worker adds to them. A process that was spawned instead of forked shares them with none."""
        return bool(self._is_kept[0])

    def keep(self) -> None:
        """Note that this process will add the revoked runs of its pool."""
        self._is_kept[0] = 1

    def add(self, job: Job) -> None:
        """Add a run in place of the oldest one, unless it is there already."""
        if job not in self:
            offset = next(self._offsets)
            self._digests[offset : offset + _DIGEST_BYTES] = _digest(job)

    def __contains__(self, job: Job) -> bool:
        return self._digests.find(_digest(job), 0) >= 0


def _digest(job: Job) -> bytes:
    return hashlib.blake2b(f"{job.effect.effect_id} {job.claim_id}".encode(), digest_size=_DIGEST_BYTES).digest()


revoked_runs = RevokedRuns()
