"""Notice committed events that no worker moves to the log, so that followers are not out of date without knowing."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import ALL_TENANTS
from outbox_core.errors import OutboxError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from outbox_core.events.following.reader import Audience

    WaitingRows = Callable[[Collection[str] | None, int], Mapping[str, str]]
    """Takes the followed tenants and a limit, and returns whom each waiting row concerns, by its id.

    That is a tenant, ALL_TENANTS if the database does not reveal which, or "" if the row has no followed event.
    """

_ROWS = 200
_REASON = "committed events wait for a worker; start one, or run `outbox doctor`"


class UnrelayedCheck:
    """Looks at one database. A row's age includes its transaction's, so a row is late only if two checks find it."""

    def __init__(self, read: WaitingRows, audience: Callable[[], Audience]) -> None:
        self._read = read
        self._audience = audience
        self._previous: Mapping[str, str] = {}
        self._has_failed = False

    def run(self) -> None:
        """Tell the followers whose events have waited since the previous check."""
        audience = self._audience()
        try:
            waiting = self._read(audience.tenant_ids, _ROWS)
        except OutboxError as error:
            if self._has_failed:
                audience.note_gap_for_all(f"committed events may be waiting for a worker: {error}")
            self._has_failed = True
            return
        late = {tenant_id for row_id, tenant_id in waiting.items() if tenant_id and row_id in self._previous}
        has_backlog = len(waiting) == len(self._previous) == _ROWS  # Any tenant's events may be behind these rows.
        if has_backlog or ALL_TENANTS in late:
            audience.note_gap_for_all(_REASON)
        else:
            for tenant_id in late:
                audience.note_gap(tenant_id, _REASON)
        self._previous = waiting
        self._has_failed = False
