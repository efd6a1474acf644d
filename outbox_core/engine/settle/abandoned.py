"""Look for abandoned MongoDB transactions when another worker has stopped reporting."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from outbox_core.engine.dispatch.loop import IDLE, Loop
from outbox_core.engine.model.workers import PEER_FOR, SILENT_AFTER
from outbox_core.errors import AccessDeniedError

if TYPE_CHECKING:
    from outbox_core.engine.dispatch.peers import Peers
    from outbox_core.engine.store.finding import WorkFinder

_log = logging.getLogger("outbox.dispatcher")

_GAP_S = 2.0
_SEARCHES = 3 + round((SILENT_AFTER - PEER_FOR).total_seconds() / _GAP_S)
"""Some transactions are kept until SILENT_AFTER. One that is running a command at one search is idle at a later one."""


class AbandonedTransactions:
    """It searches once at the start, and otherwise sends no command while every other worker reports."""

    def __init__(self, finder: WorkFinder, peers: Peers) -> None:
        self._finder = finder
        self._peers = peers
        self._known: set[str] = set()
        self._searches_left = 1
        self._was_refused = False
        self.loop = Loop("aborting abandoned transactions", self._step, on_demand=True)
        self.loop.wake()
        peers.on_update.append(self._note_peers)

    def _note_peers(self) -> None:
        earlier = self._known
        self._known = set(self._peers.other_ids)
        if earlier - self._known:
            self._searches_left = _SEARCHES
            self.loop.wake()

    def _step(self) -> float:
        if self._searches_left <= 0:
            return IDLE
        self._search()
        self._searches_left -= 1
        return _GAP_S

    def _search(self) -> None:
        try:
            aborted = self._finder.abort_abandoned()
        except AccessDeniedError as error:
            if not self._was_refused:
                _log.warning("a lost worker's MongoDB transactions may hold their locks for 90 s: %s", error)
            self._was_refused = True
            return
        if aborted:
            _log.warning("aborted %d MongoDB transactions of workers that no longer report", aborted)
