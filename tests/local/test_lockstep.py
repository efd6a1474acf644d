"""The twin and MongoDB take the same random steps with the log and its rows, and must stay equal."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import precondition, rule

from outbox_core.engine.model import states as lifecycle
from outbox_core.engine.model.dead_letters import DeadFilter, LetterKind, LetterPosition
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.model.outcomes import Settlement
from outbox_core.events.model import Mark, Poison
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.events.store.model import JournalEntry
from outbox_core.events.store.undrained import MongoUndrained
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.examples import SETTLING, by_edge, dead_event, event, new_effect, run_record, settle_claim
from tests.harness.surroundings import as_observed
from tests.simulation.two_stores import UNIT, TwoStores, run_in_lockstep

if TYPE_CHECKING:
    from datetime import timedelta

    from outbox_core.engine.model.effect import Claim
    from tests.harness.base import Harness
    from tests.harness.on_mongo import MongoDatabases

pytestmark = [pytest.mark.long, pytest.mark.varied]

COLLECTIONS = (
    "event_sequences",
    "board_events",
    "trigger_cursors",
    "drain_journal",
    "trigger_effects",
    "runs",
    "tenant_slots",
    "ticks",
    "run_audit",
)
FORGED: tuple[dict[str, Any], ...] = (
    {"not_before": None},
    {"not_before": "soon"},
    {"attempts": "three"},
    {"attributes": None},
    {"event_id": "another"},
    {"claim_id": "stolen"},
    {"runs_alone": True},
    {"runs_alone": True, "attempts": 2},
    {"due_at": None},
    {"claims": "many"},
    {"claims": -3},
    {"attempts": None},
    {"kind": None},
    {"kind": "of_a_later_version"},
    {"trace": None},
    {"seq": 1.5},
    {"state": "claimed"},
    {"state": "failed"},
    {"state": "failed", "error_class": 17, "bot_id": None},
    {"updated_at": "yesterday"},
    {"history": "long"},
    {"created_at": "yesterday"},
    {"of_a_later_version": {"x": 1}},
)
TENANTS = ("acme", "other")
WORKERS = st.sampled_from(["v", "w"])
DURATIONS = st.sampled_from([UNIT * count for count in (1, 3, 6, 12, 60)])


class Lockstep(TwoStores):
    """Each rule is one call of a port, made on both stores."""

    def __init__(self, databases: MongoDatabases) -> None:
        super().__init__(databases, COLLECTIONS)
        self.claims: list[tuple[str, Claim, Claim]] = []
        self.given: list[tuple[str, int]] = []
        self.rows = 0

    # --- the log ---

    @rule(tenant=st.sampled_from(TENANTS), count=st.integers(1, 3))
    def allocate(self, tenant: str, count: int) -> None:
        numbers, _ = self.both(lambda one: one.store.tenant(tenant).part(MongoEventLog).allocate(count))
        self.given += [(tenant, seq) for seq in numbers.seqs]

    @precondition(lambda self: self.given)
    @rule(data=st.data(), name=st.sampled_from(["", "twice"]))
    def insert(self, data: st.DataObject, name: str) -> None:
        tenant, seq = data.draw(st.sampled_from(self.given))
        self.both(
            lambda one: (
                one.store.tenant(tenant).part(MongoEventLog).insert([event(seq, name, tenant=tenant, now=one.now())])
            )
        )

    @precondition(lambda self: self.given)
    @rule(data=st.data())
    def fill(self, data: st.DataObject) -> None:
        tenant, seq = data.draw(st.sampled_from(self.given))
        self.both(lambda one: one.store.tenant(tenant).part(MongoEventLog).fill([seq, seq + 1]))

    @rule(tenant=st.sampled_from(TENANTS), seq=st.integers(0, 5))
    def look_into_the_log(self, tenant: str, seq: int) -> None:
        self.both(lambda one: list(one.store.tenant(tenant).part(MongoEventLog).read_after(seq, 3)))
        self.both(lambda one: one.store.tenant(tenant).part(MongoEventLog).horizon(seq))
        self.both(lambda one: dict(one.store.tenant(tenant).part(MongoEventLog).find([f"e{seq}", "twice"])))
        self.both(lambda one: one.store.tenant(tenant).part(MongoEventLog).head())

    @rule(tenant=st.sampled_from(TENANTS), seq=st.integers(0, 9))
    def clear_the_flag(self, tenant: str, seq: int) -> None:
        self.both(lambda one: one.store.tenant(tenant).part(MongoEventLog).clear_undrained(seq))

    @rule(tenant=st.sampled_from(TENANTS))
    def set_the_flag(self, tenant: str) -> None:
        self.both(lambda one: one.store.tenant(tenant).part(MongoEventLog).flag_undrained())

    # --- the cursor ---

    @rule(tenant=st.sampled_from(TENANTS), further=st.integers(0, 3), stale=st.booleans(), journal=st.booleans())
    def move_the_cursor(self, tenant: str, further: int, *, stale: bool, journal: bool) -> None:
        def commit(one: Harness) -> bool:
            progress = one.store.tenant(tenant).part(MongoDrainProgress)
            read = progress.load()
            poison = Poison({read.seq + 1: 2}, read.now)
            entry = JournalEntry(
                entry_id=f"j{self.steps}", follows=read.entry_id, first_seq=1, last_seq=2, rows=0, skips=((1, "gone"),)
            )
            if stale:
                progress.commit(read, seq=read.seq, marks=(), poison=poison, entry=None)
            return progress.commit(
                read,
                seq=read.seq + further,
                marks=(Mark(read.seq + 9, read.now),),
                poison=poison,
                entry=entry if journal else None,
            )

        self.both(commit)

    # --- rows ---

    @rule(
        tenant=st.sampled_from(TENANTS),
        count=st.integers(1, 4),
        late=st.sampled_from([0, 1, 6]),
    )
    def materialize(self, tenant: str, count: int, late: int) -> None:
        effects = [new_effect(self.rows + number, tenant=tenant) for number in range(count)]
        # The next step writes the last one again.
        self.rows += count - 1
        self.both(lambda one: one.store.tenant(tenant).effects.materialize(effects, one.now() - UNIT * late))

    @rule(tenant=st.sampled_from(TENANTS))
    def park_an_event(self, tenant: str) -> None:
        self.both(lambda one: one.store.tenant(tenant).effects.materialize([dead_event(tenant=tenant)], one.now()))

    @rule(
        tenant=st.sampled_from(TENANTS),
        limit=st.integers(1, 5),
        lease=DURATIONS,
        worker=WORKERS,
        suspects=st.booleans(),
    )
    def claim(self, tenant: str, limit: int, lease: timedelta, worker: str, *, suspects: bool) -> None:
        on_twin, on_mongo = self.both(
            lambda one: one.store.tenant(tenant).effects.claim_due(limit, worker=worker, lease=lease, suspects=suspects)
        )
        if on_twin.effects:
            self.claims.append((tenant, on_twin, on_mongo))

    @precondition(lambda self: self.claims)
    @rule(data=st.data(), edge=st.sampled_from(SETTLING), delay=DURATIONS, run=st.sampled_from([None, "fine", "error"]))
    def settle(self, data: st.DataObject, edge: lifecycle.Edge, delay: timedelta, run: str | None) -> None:
        tenant, claims, ids = self.drawn(data)

        def settle(one: Harness) -> object:
            settlement = self.settlement(one, edge, delay, run)
            return settle_claim(one.store.tenant(tenant).effects, claims[one.name], dict.fromkeys(ids, settlement))

        self.both(settle)

    @precondition(lambda self: self.claims)
    @rule(data=st.data(), edge=st.sampled_from(SETTLING))
    def settle_two_claims(self, data: st.DataObject, edge: lifecycle.Edge) -> None:
        (tenant, first, ids), (_, second, more) = self.drawn(data), self.drawn(data)
        more = [effect_id for effect_id in more if effect_id not in ids]

        def settle(one: Harness) -> object:
            settlement = self.settlement(one, edge, UNIT, None)
            claims = [
                (first[one.name], dict.fromkeys(ids, settlement)),
                (second[one.name], dict.fromkeys(more, settlement)),
            ]
            return one.store.tenant(tenant).effects.settle_claims(claims)

        self.both(settle)

    @rule(tenant=st.sampled_from(TENANTS), own=st.sampled_from(["", "w"]))
    def reclaim(self, tenant: str, own: str) -> None:
        self.both(lambda one: one.store.tenant(tenant).effects.reclaim(except_worker=own))

    @rule(tenant=st.sampled_from(TENANTS), worker=WORKERS)
    def mark_shutdown(self, tenant: str, worker: str) -> None:
        self.both(lambda one: one.store.tenant(tenant).effects.mark_shutdown(worker))

    @precondition(lambda self: self.claims)
    @rule(data=st.data(), commits=st.booleans())
    def settle_in_a_transaction(self, data: st.DataObject, *, commits: bool) -> None:
        tenant, claims, ids = self.drawn(data)

        def settle(one: Harness) -> None:
            store = one.store.tenant(tenant)
            with store.transactions.begin() as transaction:
                done = self.settlement(one, lifecycle.DONE, UNIT, "fine")
                store.effects.settle_in(transaction, [(claims[one.name], {ids[0]: done})])
                if commits:
                    transaction.commit()

        self.both(settle)

    @precondition(lambda self: self.claims)
    @rule(data=st.data(), lease=DURATIONS)
    def renew(self, data: st.DataObject, lease: timedelta) -> None:
        tenant, claims, ids = self.drawn(data)
        self.both(lambda one: one.store.tenant(tenant).effects.renew(claims[one.name], ids, lease))

    @precondition(lambda self: self.claims)
    @rule(data=st.data())
    def release(self, data: st.DataObject) -> None:
        tenant, claims, ids = self.drawn(data)
        self.both(lambda one: one.store.tenant(tenant).effects.release(claims[one.name], ids))

    @rule(data=st.data(), forged=st.sampled_from(FORGED))
    def forge(self, data: st.DataObject, forged: dict[str, Any]) -> None:
        rows = self.twin.raw("trigger_effects")
        if rows:
            identity = data.draw(st.sampled_from([row["_id"] for row in rows]))
            self.both(lambda one: one.change("trigger_effects", identity, **forged))

    @rule(number=st.integers(0, 3))
    def forge_a_row_of_another_tenant(self, number: int) -> None:
        rows = [
            row for row in self.twin.raw("trigger_effects", tenant_id="acme", state="pending") if row["seq"] == number
        ]
        if rows:
            identity = f"other|{rows[0]['event_id']}|forged"
            changes = {"_id": identity, "sub_id": "forged"}
            self.both(lambda one: one.put_raw("trigger_effects", {**one.row(rows[0]["_id"]), **changes}))

    @rule(tenant=st.sampled_from(TENANTS))
    def look_at_rows(self, tenant: str) -> None:
        self.both(lambda one: one.store.tenant(tenant).part(MongoAdministeredEffects).next_due())
        self.both(lambda one: dict(one.store.tenant(tenant).part(MongoAdministeredEffects).counts()))
        self.both(
            lambda one: [row["_id"] for row in one.store.tenant(tenant).part(MongoAdministeredEffects).list(limit=3)]
        )
        self.both(lambda one: sorted(one.store.maintenance.due_queues(with_default=True).get("", ())))
        self.both(lambda one: list(one.store.part(MongoUndrained).undrained_tenants("", 5)))
        self.both(lambda one: one.store.part(MongoUndrained).lagging_tenants("", 5))

    # --- dead letters ---

    @rule(
        data=st.data(),
        tenant=st.sampled_from(TENANTS),
        what=st.sampled_from(["replay", "replay", "discard", "rematched"]),
        operation=st.sampled_from(["op-1", "op-2"]),
        commits=st.sampled_from([True, True, False]),
    )
    def settle_letters(self, data: st.DataObject, tenant: str, what: str, operation: str, *, commits: bool) -> None:
        """Of any rows: those that are no letters, or another tenant's, must be left as they are."""
        every = [row["_id"] for row in self.twin.raw("trigger_effects")]
        ids = data.draw(st.lists(st.sampled_from([*every, "acme|none|s"]), min_size=1, max_size=4, unique=True))
        said = OperatorRequest(by="ann", why="mended", operation=operation)

        def settle(one: Harness) -> object:
            store = one.store.tenant(tenant)
            with store.transactions.begin() as transaction:
                if what == "rematched":
                    settled: object = store.part(MongoAdministeredEffects).rematched(transaction, ids[0], said, 2)
                else:
                    settled = sorted(getattr(store.part(MongoAdministeredEffects), what)(transaction, ids, said))
                if commits:
                    transaction.commit()
            return settled

        self.both(settle)

    @rule(
        tenant=st.sampled_from(TENANTS),
        limit=st.integers(1, 4),
        kinds=st.sampled_from([(), (LetterKind.EFFECT,), (LetterKind.EVENT,), (LetterKind.DELIVERY,)]),
        since=st.sampled_from([None, 3 * UNIT]),
    )
    def page_through_letters(
        self, tenant: str, limit: int, kinds: tuple[LetterKind, ...], since: timedelta | None
    ) -> None:
        """No letter is left out or comes twice, whatever the size of a page."""

        def page_through(one: Harness) -> object:
            effects = one.store.tenant(tenant).part(MongoAdministeredEffects)
            # Half a unit further, so that it is on the same side of each time on both stores.
            first = None if since is None else one.now() - since - UNIT / 2
            asked = DeadFilter(kinds=frozenset(kinds), since=first)
            found, after = list[str](), None
            while page := effects.dead(asked, after=after, limit=limit):
                found += [row["_id"] for row in page]
                after = LetterPosition(parked_at=page[-1]["updated_at"], key=page[-1]["_id"])
            counts = {(one.kind, one.name, one.error_class): count for one, count in effects.dead_counts(asked).items()}
            return sorted(found), counts, as_observed(one.store).maintenance.dead_tenants("", 5)

        self.both(page_through)

    # --- time ---

    @rule(interval=DURATIONS)
    def tick(self, interval: timedelta) -> None:
        self.both(lambda one: one.store.maintenance.tick_due("sweep", interval))

    @rule(delta=DURATIONS)
    def advance(self, delta: timedelta) -> None:
        self.both(lambda one: one.advance(delta))

    def drawn(self, data: st.DataObject) -> tuple[str, dict[str, Claim], list[str]]:
        """Draw one of the claims so far, stale ones included, and some of its rows."""
        tenant, on_twin, on_mongo = data.draw(st.sampled_from(self.claims))
        every = [effect.effect_id for effect in on_twin.effects]
        ids = data.draw(st.lists(st.sampled_from(every), min_size=1, unique=True))
        return tenant, {self.twin.name: on_twin, self.mongo.name: on_mongo}, ids

    def settlement(self, one: Harness, edge: lifecycle.Edge, delay: timedelta, run: str | None) -> Settlement:
        settled = by_edge(edge, delay)
        record = None if run is None else run_record(one.now(), result=run, error=run if run == "error" else None)
        return Settlement(
            edge=settled.edge, outcome=settled.outcome, error=settled.error, delay=settled.delay, run=record
        )


@pytest.mark.promise("E01", "E12", "E13", "E25", "E26", "E28", "E30", "E41", "E45", "O01")
def test_memory_and_mongodb_agree_on_any_sequence_of_calls(harness_databases: MongoDatabases) -> None:
    class Machine(Lockstep):
        def __init__(self) -> None:
            super().__init__(harness_databases)

    run_in_lockstep(Machine, 16)
