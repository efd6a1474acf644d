"""Abort the MongoDB transactions of workers that have stopped reporting.

If worker A dies during a transaction, MongoDB keeps its locks for up to 90 s, and no other worker can reclaim the
locked effects. Worker B therefore searches for such transactions when A disappears from its list of live workers.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from outbox_core.engine.model.workers import PEER_FOR, SILENT_AFTER
from outbox_core.engine.run.loop import IDLE, Loop
from outbox_core.errors import AccessDeniedError

if TYPE_CHECKING:
    from outbox_core.engine.dispatch.peers import Peers
    from outbox_core.engine.store.finding import WorkFinder

_log = logging.getLogger("outbox.dispatcher")

_GAP_S = 2.0
_SEARCHES = 3 + round((SILENT_AFTER - PEER_FOR).total_seconds() / _GAP_S)
"""How many searches follow a worker's disappearance.

Some transactions may be aborted only after SILENT_AFTER. A search also misses a transaction that is running a command,
and finds it once it is idle.
"""


class AbandonedTransactions:
    """The loop that searches for abandoned transactions: once at startup, and then only when a worker disappears."""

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
