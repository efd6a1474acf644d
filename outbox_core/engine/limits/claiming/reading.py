"""Collect what one claim has read, and join waiting effects to their limiters."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from outbox_core.engine.limits.charges import cost_of, read_charges
from outbox_core.engine.limits.choice import Candidate
from outbox_core.engine.limits.lines import LINE
from outbox_core.engine.limits.survey import MAX_DUE_LINES
from outbox_core.engine.limits.turns import InForce, LimiterRef, QueueLimit
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.limits.claiming.rules import Rules
    from outbox_core.engine.limits.lines import Line, Row
    from outbox_core.engine.limits.store.survey_mongo import MongoSurveys
    from outbox_core.engine.limits.survey import Source, Survey, SurveyRequest


def claim_order(row: Row) -> tuple[int, datetime]:
    """Return the key by which a tenant's effects are sorted."""
    return StoredEffect(row).rank, row["not_before"]


def by_tenant(rows: Iterable[Row]) -> dict[str, list[Row]]:
    """Group effects by their tenants, in the given order."""
    found: dict[str, list[Row]] = {}
    for row in rows:
        found.setdefault(row["tenant_id"], []).append(row)
    return found


class Reading:
    """The reads of one claim. Each limiter is read once. Creating it makes the first read."""

    def __init__(
        self,
        surveys: MongoSurveys,
        source: Source,
        rules: Rules,
        request: SurveyRequest,
        refs: Collection[LimiterRef],
        common: Sequence[LimiterRef],
    ) -> None:
        """`refs` are those of the request's limiters, and include the `common` ones."""
        self.surveys = surveys
        self.source = source
        self.rules = rules
        self.spares = request.spares
        self.first = surveys.survey(source, request)
        self.now = self.first.now
        self.limits: dict[str, QueueLimit] = {}
        self.lines: dict[str, Line] = {}
        self.permitted_ids: set[str] = set()
        """The effects that have permits of these limiters. Other claims are taking them, or have taken them."""
        self.calls: dict[str, Candidate] = {}
        """The calls that were considered, by effect id."""
        self.lacking: dict[str, Row] = {}
        """The effects that lack a key or a cost, by id."""
        self.is_complete = self.first.is_complete
        """Whether no due effect that is not parked can be hidden behind those that were read."""
        self._add(self.first, refs)
        self.common = [self.limits[ref.key] for ref in common]
        """The limiters that all the effects of a tenant need, and that are known before any effect is read."""

    def _add(self, survey: Survey, refs: Iterable[LimiterRef]) -> None:
        for ref in refs:
            limit = QueueLimit(ref, self.source.queue, survey)
            self.limits[ref.key] = limit
            self.permitted_ids.update(permit.effect_id for permit in limit.limiter.permits)
        taken = (row for row in survey.permitted.values() if row.get("state") != State.PENDING)
        self.permitted_ids.update(row["_id"] for row in taken)
        self.lines = {**survey.lines, **self.lines}

    def common_to(self, tenant_id: str) -> list[QueueLimit]:
        """Return the common limiters that all of a tenant's effects need."""
        return [limit for limit in self.common if not limit.quota.per_tenant or limit.tenant_id == tenant_id]

    @property
    def may_hide_lines(self) -> bool:
        """Whether more lines may be due than were read."""
        return len(self.first.lines) >= MAX_DUE_LINES

    def parked_rows(self) -> list[Row]:
        """Return the first calls of the lines that were read with their calls."""
        rows = (row for line in self.lines.values() for row in line.first or ())
        return [row for row in rows if self.is_due(row)]

    def is_due(self, row: Row) -> bool:
        """Return whether a parked call is still due. A newer debounced call may have postponed it."""
        due_at = StoredEffect(row).not_before
        return due_at is not None and due_at <= self.now

    def first_due(self, tenant_ids: Sequence[str], size: int) -> Mapping[str, Sequence[Row]]:
        """Return up to `size` of each tenant's first due effects that have no permit. The first read may have them."""
        rows = self.first.due if self.first.is_complete else self._read_ahead(tenant_ids)
        if rows is None:
            rows = self.surveys.waiting(self.source, tenant_ids, size, self.now, self.permitted_ids)
        found = by_tenant(row for row in rows if row["_id"] not in self.permitted_ids)
        self.is_complete &= all(len(own) <= size for own in found.values())
        return {tenant_id: found[tenant_id][:size] for tenant_id in tenant_ids if tenant_id in found}

    def _read_ahead(self, tenant_ids: Sequence[str]) -> Sequence[Row] | None:
        """Return the tenants' first effects if the first read has them, and other claims are not taking all of them."""
        first_due = self.first.first_due
        for rows in map(first_due.get, tenant_ids):
            if rows is None or (rows and all(row["_id"] in self.permitted_ids for row in rows)):
                return None
        return [row for tenant_id in tenant_ids for row in first_due[tenant_id]]

    def have_charges(self, rows: Iterable[Row]) -> list[Row]:
        """Return the effects that have the keys and costs that they need, and note the others as `lacking`."""
        found = []
        for row in rows:
            if self.rules.flow.lacks_charges(read_charges(row)):
                self.lacking[row["_id"]] = row
            else:
                found.append(row)
        return found

    def with_open_keys(self, rows: Sequence[Row]) -> set[str]:
        """Return the ids of the calls whose keys all have room. Nothing is kept, so the others are not parked."""
        refs: dict[str, LimiterRef] = {}
        effect_ids: dict[str, list[str]] = defaultdict(list)
        for row in rows:
            for ref in self.rules.refs(row["tenant_id"], read_charges(row)):
                if ref.quota.per_key:
                    refs[key := ref.key] = ref
                    effect_ids[key].append(row["_id"])
        if not refs:
            return set()
        survey = self.surveys.many_limiters(self.source, refs)
        full = (key for key, ref in refs.items() if not InForce.of(ref, survey).has_room)
        return {row["_id"] for row in rows}.difference(*(effect_ids[key] for key in full))

    def candidates(self, runs: Sequence[Sequence[Row]], *, suspects: bool = True) -> list[Candidate]:
        """Return the runs, each a call or a batch, that have no permit. This reads the limiters that are new."""
        refs = [self.rules.refs(rows[0]["tenant_id"], read_charges(rows[0])) for rows in runs]
        new = {ref.key: ref for own in refs for ref in own if ref.key not in self.limits}
        if new:
            self._add(self.surveys.limiters(self.source, new), new.values())
        found = []
        for rows, own in zip(runs, refs, strict=True):
            row = max(rows, key=lambda row: str(row["_id"]))
            is_skipped = not suspects and StoredEffect(row).is_suspect
            if not is_skipped and not any(one["_id"] in self.permitted_ids for one in rows):
                found.append(self.calls.setdefault(row["_id"], self._candidate(row, rows, own)))
        return found

    def _candidate(self, row: Row, rows: Sequence[Row], refs: Collection[LimiterRef]) -> Candidate:
        limits = [self.limits[ref.key] for ref in refs]
        charges = list(map(read_charges, rows))
        costs = {limit.key: cost_of(charges, limit.quota.key) for limit in limits}
        call = Candidate(row=row, rows=rows, limits=limits, costs=costs, line=row.get(LINE, ""))
        if call.line and any(one.key == call.line and one.quota.is_lasting for one in limits):
            call.unread_lines = [one for one in limits if one.key != call.line and self._has_earlier_calls(one, row)]
        elif self.rules.may_park and not call.line and not any(map(call.ticket, limits)):
            call.behind = next((limit for limit in limits if self._has_earlier_calls(limit, row)), None)
        return call

    def _has_earlier_calls(self, limit: QueueLimit, row: Row) -> bool:
        line = self.lines.get(limit.key)
        if line is None:
            return False
        if line.first is None:
            return line.has_calls
        return bool(line.first) and line.has_more and claim_order(row) >= claim_order(line.first[-1])
