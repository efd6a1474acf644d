"""Explanations on both stores: for each thing that may become of an event, the right reason (O02)."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import pytest

from outbox_core.boards.store.boards import MongoCards
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.pauses.scopes import Pause, PauseKind, Scope
from outbox_core.engine.run.slice import run_slice
from outbox_core.errors import (
    CardNotFoundError,
    DefinitiveError,
    EffectNotFoundError,
    EventNotFoundError,
    InvalidInputError,
    RetryLater,
    SubscriptionNotFoundError,
)
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.store.model import JOURNAL_ITEMS
from outbox_core.events.subscriptions import Term
from outbox_core.observers.cards import Card
from outbox_core.operations.explain.model import (
    CardExplanation,
    DrainStatus,
    EffectExplanation,
    EventExplanation,
    MatchOutcome,
    SubscriptionExplanation,
)
from outbox_core.operations.explain.targets import explain
from outbox_core.subscriptions.drain import drain_tenant
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.subscribing import add_subscription, enable_subscription
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.examples import claim, subscription
from tests.harness.faults import with_calls
from tests.simulation.audited import EVENTS, OVERSIZED, lived
from tests.simulation.play import append, drain, drain_whole, run_whole

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.operations.explain.model import SubscriptionMatch
    from outbox_core.subscriptions.runtime import Runtime
    from tests.harness.base import Harness

pytestmark = pytest.mark.promise("O02")

LEASE = timedelta(seconds=60)
AT = datetime(2026, 11, 30, 15, tzinfo=UTC)
DRAINED_PAUSE = "paused at 2026-11-30 15:00:00Z by ann: a look"


def pause(kind: PauseKind, name: str = "", tenant: str = "acme") -> Pause:
    return Pause(scope=Scope(kind, tenant, name), at=AT, by="ann", why="a look")


def of_event(harness: Harness, event: str | int, *pauses: Pause, **asked: Any) -> EventExplanation:
    found = explain(harness.acme, harness.limits, pauses, event=event, **asked)
    assert isinstance(found, EventExplanation)
    return found


def of_rule(harness: Harness, sub_id: str = "sub", *pauses: Pause, **asked: Any) -> SubscriptionExplanation:
    found = explain(harness.acme, harness.limits, pauses, subscription=sub_id, **asked)
    assert isinstance(found, SubscriptionExplanation)
    return found


def of_card(harness: Harness, card_id: str, **asked: Any) -> CardExplanation:
    found = explain(harness.acme, harness.limits, [], card=card_id, **asked)
    assert isinstance(found, CardExplanation)
    return found


def of_effect(harness: Harness, effect_id: str) -> EffectExplanation:
    found = explain(harness.acme, harness.limits, [], effect=effect_id)
    assert isinstance(found, EffectExplanation)
    return found


def _settled(harness: Harness, what: str, why: str) -> None:
    """Replay or discard the row of event e1, as an operator does."""
    with harness.acme.transactions.begin() as transaction:
        call = {
            "replay": harness.acme.part(MongoAdministeredEffects).replay,
            "discard": harness.acme.part(MongoAdministeredEffects).discard,
        }[what]
        assert call(transaction, ["acme|e1|sub"], OperatorRequest(by="ann", why=why, operation=what)) == {"acme|e1|sub"}
        transaction.commit()


def one(rules: Sequence[SubscriptionMatch], sub_id: str = "sub") -> SubscriptionMatch:
    (found,) = [rule for rule in rules if rule.sub_id == sub_id]
    return found


def drained(harness: Harness, event_id: str = "e1", **event: Any) -> Runtime:
    """Append one event and drain it."""
    runtime = harness.runtime({"bot": lambda run: {"ran": run.event.event_id}})
    append(harness.acme, runtime, event_id, **event)
    drain_whole(harness.acme, runtime)
    return runtime


class TestMismatches:
    @pytest.mark.parametrize(
        ("rule", "event", "term", "text"),
        [
            ({"repo": "a/b"}, {"repo": "c/d"}, Term.REPO, "needs repo [a/b], the event had 'c/d'"),
            ({"sources": ("forge",)}, {}, Term.SOURCE, "needs sources [forge], the event had 'app'"),
            ({"types": ("order", "bill")}, {}, Term.TYPE, "needs types [order, bill], the event had 'thing'"),
            ({"actions": ("made",)}, {"action": "gone"}, Term.ACTION, "needs actions [made], the event had 'gone'"),
            ({"repos": ("a/b",)}, {}, Term.REPOS, "needs repos [a/b], the event had ''"),
            ({"authors": ("ann",)}, {"author": "bob"}, Term.AUTHOR, "needs authors [ann], the event had 'bob'"),
            ({"subject_states": ("a",)}, {"state": "b"}, Term.STATE, "needs subject_states [a], the event had 'b'"),
            ({"labels": ("ship",)}, {}, Term.LABELS, "needs labels [ship], the event had []"),
        ],
    )  # fmt: skip
    def test_each_term_says_what_the_subscription_demands_and_what_the_event_had(
        self, harness: Harness, rule: dict[str, Any], event: dict[str, Any], term: Term, text: str
    ) -> None:
        add_subscription(harness.acme, subscription(**rule))
        drained(harness, **event)
        found = of_event(harness, "e1")
        assert found.verdict == f"did not fire: subscription sub {text}"
        verdict = one(found.rules)
        assert (verdict.verdict, verdict.term, verdict.text) == (MatchOutcome.TERM, term.value, text)
        assert (found.stands, found.rows) == (DrainStatus.DRAINED, ())
        assert of_rule(harness).reasons[0].name == term.value

    def test_of_several_subscriptions_the_nearest_is_named(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription("far", sources=("forge",)))
        add_subscription(harness.acme, subscription("near", types=("thing",), labels=("ship",)))
        drained(harness)
        assert of_event(harness, "e1").verdict == (
            "did not fire: none of 2 subscriptions matched; the closest, near, needs labels [ship], the event had []"
        )

    def test_an_event_without_any_subscription_is_explained(self, harness: Harness) -> None:
        drained(harness)
        assert of_event(harness, "e1").verdict == "did not fire: there were no subscriptions"

    def test_an_event_that_was_there_before_the_subscription(self, harness: Harness) -> None:
        runtime = harness.runtime()
        append(harness.acme, runtime, "e1")
        add_subscription(harness.acme, subscription())
        append(harness.acme, runtime, "e2")
        drain_whole(harness.acme, runtime)
        verdict = one(of_event(harness, "e1").rules)
        assert (verdict.verdict, verdict.text) == (
            MatchOutcome.HORIZON,
            "was created or enabled after the event was published",
        )
        assert of_event(harness, "e2").verdict.startswith("fired: subscription sub, bot bot: due since")

    @pytest.mark.parametrize(
        ("event", "skip", "text"),
        [
            ({"run_id": "r1"}, "observational", "it was published with a run_id, so it starts no tasks"),
            (
                {"source": "board", "reason": "watchdog"},
                "machine_caused",
                "it reports an automatic change, so it starts nothing",
            ),
            ({"source": "board", "subject": "none"}, "card_gone", "its card was gone when it was drained"),
        ],
    )
    def test_each_recorded_reason(self, harness: Harness, event: dict[str, Any], skip: str, text: str) -> None:
        add_subscription(harness.acme, subscription())
        drained(harness, **event)
        found = of_event(harness, "e1")
        assert found.verdict == f"did not fire: {text}"
        assert found.drained is not None
        assert found.drained.skip == skip
        assert of_rule(harness).reasons[0].name == skip
        assert bool(found.rules) is (skip != "card_gone"), "where the card was gone no rule was asked"

    def test_a_number_that_never_held_an_event(self, harness: Harness) -> None:
        runtime = harness.runtime()
        harness.acme.part(MongoEventLog).fill([harness.acme.part(MongoEventLog).allocate(1).first_seq])
        drain_whole(harness.acme, runtime)
        found = of_event(harness, 1)
        assert found.verdict == ("did not fire: there is no event: the sequence number was allocated but never used")
        assert (found.event_id, found.event.attributes) == ("", None)

    def test_a_document_that_cannot_be_read(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        runtime = harness.runtime()
        append(harness.acme, runtime, "e1")
        harness.change("board_events", "acme|e1", type=7)
        drain_whole(harness.acme, runtime)
        found = of_event(harness, "e1")
        assert found.verdict.startswith("did not fire: its stored document cannot be read, so it has failed (type: ")
        assert [row.effect_id for row in found.rows] == ["acme|#event|acme|e1"]
        assert found.rows[0].text.startswith("kept as a failed event since ")

    def test_an_event_that_fails_each_time_then_one_that_is_dead_lettered(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        runtime = harness.runtime(poison_ticks=2)
        append(harness.acme, runtime, "e1", "e2")
        harness.change("board_events", "acme|e1", snapshot={"labels": OVERSIZED})
        drain_tenant(harness.acme, runtime)
        waiting = (
            "has not fired: waiting for a drain: {} has failed 1 of 20 attempts; "
            "at the limit it is marked as failed and skipped"
        )
        assert of_event(harness, "e1").verdict.startswith(waiting.format("it"))
        assert of_event(harness, "e2").verdict.startswith(waiting.format("the earlier event at sequence 1"))
        harness.advance(timedelta(seconds=6))
        drain_whole(harness.acme, runtime)
        found = of_event(harness, "e1")
        assert found.verdict.startswith(
            "did not fire: no worker could match it, so it has failed; kept as a failed event since"
        )
        assert of_event(harness, "e2").verdict.startswith("fired: ")


class TestEarlierSubscriptionVersions:
    def test_a_subscription_that_was_edited_is_explained_as_it_was_and_what_changed_is_reported(
        self, harness: Harness
    ) -> None:
        store = harness.acme
        add_subscription(store, subscription(types=("thing",), vars={"token": "hush"}))
        drained(harness)
        before = one(of_event(harness, "e1").rules)
        store.part(MongoSubscriptions).remove("sub")
        harness.advance(timedelta(minutes=1))
        add_subscription(store, subscription(types=("other",), bot_id="another", vars={"token": "whisper"}))
        found = of_event(harness, "e1")
        rule = one(found.rules)
        assert (rule.verdict, rule.bot_id, rule.version) == (MatchOutcome.MATCHED, "bot", before.version)
        assert rule.since == (
            "edited since: bot_id is 'bot', not 'another'",
            "edited since: types are ['thing'], not ['other']",
            "edited since: vars differ in token",
        )
        assert "hush" not in repr(found)
        assert "whisper" not in repr(found)

    def test_a_subscription_that_was_removed_or_disabled_since(self, harness: Harness) -> None:
        for sub_id in ("kept", "gone", "off"):
            add_subscription(harness.acme, subscription(sub_id))
        drained(harness)
        harness.acme.part(MongoSubscriptions).remove("gone")
        harness.acme.part(MongoSubscriptions).set_enabled("off", enabled=False)
        found = of_event(harness, "e1")
        assert {rule.sub_id: (rule.verdict, rule.since) for rule in found.rules} == {
            "kept": (MatchOutcome.MATCHED, ()),
            "gone": (MatchOutcome.MATCHED, ("removed since",)),
            "off": (MatchOutcome.MATCHED, ("disabled since",)),
        }
        texts = {row.sub_id: row.text for row in found.rows}
        assert texts["gone"].endswith("; it will be dropped because its subscription was removed")
        assert texts["off"].endswith("; it will be dropped because its subscription is disabled")
        assert texts["kept"].endswith("; waiting for a worker")

    def test_a_subscription_that_was_made_later_or_was_disabled_then(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription("off"))
        harness.acme.part(MongoSubscriptions).set_enabled("off", enabled=False)
        harness.advance(timedelta(minutes=1))
        drained(harness)
        harness.advance(timedelta(minutes=1))
        add_subscription(harness.acme, subscription("late"))
        enable_subscription(harness.acme, "off")
        found = of_event(harness, "e1")
        assert one(found.rules, "off").verdict is MatchOutcome.DISABLED
        assert one(found.rules, "off").text == "was disabled or unreadable when the event was processed"
        assert one(found.rules, "late").verdict is MatchOutcome.LATER
        assert one(found.rules, "late").text.endswith(", after the event was processed")
        assert found.verdict.startswith("did not fire: none of 2 subscriptions matched")
        assert of_rule(harness, "late").reasons[0].text == "the subscription did not exist or was disabled"

    def test_events_drained_long_ago_wherever_their_entries_are_stored(self, harness: Harness) -> None:
        """More batches than stand on a cursor: the older entries have moved to the journal."""
        # One look goes through all of them, however slow the machine is.
        runtime = harness.runtime(event_batch=1, slice_time=timedelta(seconds=19))
        add_subscription(harness.acme, subscription(types=("old",)))
        append(harness.acme, runtime, "first", type="old")
        drain_whole(harness.acme, runtime)
        harness.acme.part(MongoSubscriptions).remove("sub")
        append(harness.acme, runtime, *(f"e{number}" for number in range(JOURNAL_ITEMS + 5)))
        drain_whole(harness.acme, runtime)
        assert harness.raw("drain_journal")
        for event_id, matched in (("first", True), ("e0", False), (f"e{JOURNAL_ITEMS + 4}", False)):
            found = of_event(harness, event_id)
            assert found.drained is not None
            assert (found.drained.rules_known, found.drained.at is not None) == (True, True)
            assert bool(found.rules) is matched
        assert of_rule(harness, limit=500).matched == 1

    def test_an_event_of_an_older_version_is_judged_by_the_current_subscriptions_and_says_so(
        self, harness: Harness
    ) -> None:
        add_subscription(harness.acme, subscription(labels=("ship",)))
        drained(harness)
        (cursor,) = harness.raw("trigger_cursors")
        unkept = [{name: value for name, value in one.items() if name != "rules"} for one in cursor["journal"]]
        harness.put_raw("trigger_cursors", {**cursor, "journal": unkept})
        found = of_event(harness, "e1")
        assert "no subscription snapshot was stored, so current versions are shown" in found.text
        assert found.drained is not None
        assert not found.drained.rules_known
        assert one(found.rules).text == "needs labels [ship], the event had []"
        harness.put_raw("trigger_cursors", {**cursor, "journal": []})
        found = of_event(harness, "e1")
        assert found.drained is None
        assert "no journal entry covers it" in found.text

    def test_a_log_that_was_drained_twice_reports_the_subscriptions_of_both_times(self, harness: Harness) -> None:
        for sub_id, types in (("first", "thing"), ("edited", "thing"), ("never", "other")):
            add_subscription(harness.acme, subscription(sub_id, types=(types,)))
        runtime = drained(harness)
        for sub_id, types in (("first", ""), ("edited", "other"), ("never", "another")):
            harness.acme.part(MongoSubscriptions).remove(sub_id)
            if types:
                harness.acme.part(MongoSubscriptions).add(subscription(sub_id, types=(types,)))
        harness.acme.part(MongoSubscriptions).add(subscription("second"))
        harness.advance(timedelta(minutes=1))
        harness.change("trigger_cursors", "acme", seq=0)
        harness.change("event_sequences", "acme", undrained=True)
        drain_whole(harness.acme, runtime)
        found = of_event(harness, "e1")
        assert found.drained is not None
        assert found.drained.times == 2
        assert found.drained.entry_id == harness.raw("trigger_cursors")[0]["entry_id"]
        assert "latest of 2 drains" in found.text
        assert {rule.sub_id: rule.verdict for rule in found.rules} == {
            "first": MatchOutcome.MATCHED,
            "edited": MatchOutcome.MATCHED,
            "second": MatchOutcome.MATCHED,
            "never": MatchOutcome.TERM,
        }
        assert one(found.rules, "never").text == "needs types [another], the event had 'thing'"
        assert {name: of_rule(harness, name).matched for name in ("first", "edited", "second", "never")} == {
            **dict.fromkeys(("first", "edited", "second"), 1),
            "never": 0,
        }


class TestBeforeTheDrain:
    def test_an_undrained_event_is_matched_against_the_current_subscriptions(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        add_subscription(harness.acme, subscription("off"))
        harness.acme.part(MongoSubscriptions).set_enabled("off", enabled=False)
        append(harness.acme, harness.runtime(), "e1", "e2")
        found = of_event(harness, "e2")
        assert found.verdict == (
            "has not fired: waiting for a drain, with 1 event ahead of it; "
            "if this persists, check the worker and beat; currently matches sub"
        )
        assert (found.stands, [rule.sub_id for rule in found.rules]) == (DrainStatus.WAITING, ["sub"])

    def test_an_event_whose_card_is_gone_will_launch_nothing(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        append(harness.acme, harness.runtime(), "e1", source="board", type="moved", subject="lost", state="done")
        found = of_event(harness, "e1")
        assert found.verdict == (
            "has not fired: waiting for a drain, which will skip it because its card no longer exists"
        )
        assert found.rules == ()

    def test_the_pause_of_its_tenant_comes_first(self, harness: Harness) -> None:
        append(harness.acme, harness.runtime(), "e1")
        found = of_event(harness, "e1", pause(PauseKind.TENANT))
        assert found.text == f"waiting for a drain: tenant acme was {DRAINED_PAUSE}"
        assert DRAINED_PAUSE not in of_event(harness, "e1", pause(PauseKind.TENANT, tenant="other")).text

    def test_a_gap_before_it_and_the_gap_itself(self, harness: Harness) -> None:
        runtime = harness.runtime()
        append(harness.acme, runtime, "e1")
        harness.acme.part(MongoEventLog).allocate(1)
        append(harness.acme, runtime, "e3")
        text = "waiting on a gap at sequence 2 (not yet seen by a drain); a drain skips it after"
        assert of_event(harness, "e3").text.startswith(text)
        assert of_event(harness, "e1").text.startswith("waiting for a drain, with 0 events ahead of it")
        drain(harness.acme, runtime)
        assert "at sequence 2 (since 2" in of_event(harness, "e3").text
        hole = of_event(harness, 2)
        assert hole.stands is DrainStatus.MISSING
        assert hole.text.startswith("waiting on a gap at this sequence number (since ")

    def test_a_counter_that_fell_below_the_cursor(self, harness: Harness) -> None:
        drained(harness)
        harness.change("trigger_cursors", "acme", seq=9)
        append(harness.acme, harness.runtime(), "e2")
        found = of_event(harness, "e2")
        assert "the cursor has passed this event" in found.text
        told = "; the sequence counter (2) is below the cursor (9), so draining stopped"
        assert told in found.text
        assert told in found.verdict

    def test_a_drain_that_goes_on_meanwhile_leaves_no_event_without_its_effects(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        runtime = harness.runtime()
        append(harness.acme, runtime, "e1")

        def drains_then_reads(*args: Any, **asked: Any) -> Any:
            found = harness.acme.part(MongoAdministeredEffects).history_of(*args, **asked)
            drain_whole(harness.acme, runtime)
            return found

        store = with_calls(harness.acme, "effects", history_of=drains_then_reads)
        found = explain(store, harness.limits, [], event="e1")
        assert found.verdict.startswith("has not fired: waiting for a drain")
        assert of_event(harness, "e1").verdict.startswith("fired: subscription sub, bot bot: due since")

    def test_a_missing_number_below_the_cursor_is_for_the_audit(self, harness: Harness) -> None:
        runtime = harness.runtime()
        append(harness.acme, runtime, "e1", "e2")
        drain_whole(harness.acme, runtime)
        harness.remove_raw("board_events", "acme|e2")
        found = of_event(harness, 2)
        assert (found.stands, found.verdict) == (
            DrainStatus.MISSING,
            "the cursor has passed this sequence number, but the log has no entry for it; run `outbox audit`",
        )


class TestEffects:
    def test_a_delivered_effect_reports_its_attempt_and_its_run(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription(vars={"token": "hush"}))
        runtime = harness.runtime({"bot": lambda run, token: {"said": token[:0]}})  # noqa: ARG005 - a bot's signature
        append(harness.acme, runtime, "e1")
        drain_whole(harness.acme, runtime)
        run_whole(harness.acme, runtime)
        found = of_event(harness, "e1")
        assert found.verdict.startswith("fired: subscription sub, bot bot: its bot finished, at ")
        (row,) = found.rows
        (tried,) = row.tries
        assert (tried.worker, tried.ended, tried.text) == ("worker-1", "done", "finished")
        assert tried.claimed_at is not None
        assert tried.ended_at is not None
        assert row.run is not None
        assert (row.run.result, row.run.arguments, row.run.error) == ({"said": ""}, ("token",), None)
        assert "hush" not in repr(found)

    def test_retries_of_two_workers_and_then_a_dead_letter(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        tries: list[str] = []

        def fails(run: Any) -> None:  # noqa: ARG001 - a bot's signature
            tries.append("tried")
            raise KeyError(f"no {len(tries)}")

        runtime = harness.runtime({"bot": fails})
        append(harness.acme, runtime, "e1")
        drain_whole(harness.acme, runtime)
        for number in range(5):
            harness.advance(timedelta(minutes=11))
            run_slice(harness.acme, harness.runtime({"bot": fails}, worker=f"worker-{number % 2}"))
            if number == 0:
                waiting = of_event(harness, "e1").rows[0]
                assert waiting.text.startswith("waiting until ")
                assert waiting.text.endswith("; last error: KeyError: 'no 1'")
        found = of_event(harness, "e1")
        assert "kept as a failed call since" in found.verdict
        assert found.verdict.endswith(": KeyError: 'no 5'")
        assert [(one.worker, one.ended, one.error) for one in found.rows[0].tries] == [
            ("worker-0", "retry", "KeyError: 'no 1'"),
            ("worker-1", "retry", "KeyError: 'no 2'"),
            ("worker-0", "retry", "KeyError: 'no 3'"),
            ("worker-1", "retry", "KeyError: 'no 4'"),
            ("worker-0", "fail", "KeyError: 'no 5'"),
        ]
        assert {one.error_class for one in found.rows[0].tries} == {"KeyError"}

    def test_a_worker_that_was_lost_is_named_once_its_effect_is_taken_again(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        drained(harness)
        claim(harness.acme, 1, LEASE, worker="lost")
        assert "claimed by lost at" in of_event(harness, "e1").verdict
        (tried,) = of_event(harness, "e1").rows[0].tries
        assert (tried.worker, tried.ended, tried.text) == ("lost", "in hand", "holds the lease")
        harness.advance(LEASE + timedelta(seconds=1))
        assert "the lease of worker lost expired" in of_event(harness, "e1").verdict
        harness.acme.effects.reclaim()
        claim(harness.acme, 1, LEASE, worker="next")
        first, second = of_event(harness, "e1").rows[0].tries
        assert (first.worker, first.ended) == ("lost", "reclaim")
        assert first.text == "lease expired; the call was reclaimed"
        assert (second.worker, second.ended) == ("next", "in hand")

    @pytest.mark.parametrize("kind", [PauseKind.SUBSCRIPTION, PauseKind.BOT])
    def test_a_paused_effect_says_who_paused_it(self, harness: Harness, kind: PauseKind) -> None:
        add_subscription(harness.acme, subscription(paused=True))
        drained(harness)
        said = pause(
            kind, "sub" if kind is PauseKind.SUBSCRIPTION else "bot", "acme" if kind is PauseKind.SUBSCRIPTION else ""
        )
        assert of_event(harness, "e1", said).rows[0].text == f"paused; {kind} {said.scope.name} was {DRAINED_PAUSE}"
        assert "no pause is active" in of_event(harness, "e1").rows[0].text
        assert of_rule(harness, "sub", said).verdict.startswith(f"is enabled, but {kind} ")

    def test_an_effect_that_was_put_off_says_by_whom(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())

        def later(run: Any) -> None:  # noqa: ARG001 - a bot's signature
            raise RetryLater(timedelta(minutes=5), "the shop is closed")

        append(harness.acme, harness.runtime(), "e1")
        drain_whole(harness.acme, harness.runtime())
        run_slice(harness.acme, harness.runtime({"bot": later}))
        (row,) = of_event(harness, "e1").rows
        assert row.text.endswith("; it requested a retry: the shop is closed")
        assert [(one.ended, one.text, one.error) for one in row.tries] == [
            ("given back", "deferred by RetryLater", "the shop is closed")
        ]
        harness.advance(timedelta(minutes=6))
        harness.acme.effects.release(claim(harness.acme, 1, LEASE), ["acme|e1|sub"])
        (row,) = of_event(harness, "e1").rows
        assert [(one.ended, one.text, one.error) for one in row.tries] == [
            ("given back", "released without running", "")
        ]

    def test_an_effect_of_a_bot_that_nobody_knows(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        append(harness.acme, harness.runtime(), "e1")
        drain_whole(harness.acme, harness.runtime())
        run_slice(harness.acme, harness.runtime({}))
        (row,) = of_event(harness, "e1").rows
        assert row.text.endswith("; the worker had no handler for it: this worker does not know the bot 'bot'")
        assert row.tries[0].text == "had no handler for it"

    def test_an_effect_that_was_given_back_unrun(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        drained(harness)
        held = claim(harness.acme, 1, LEASE)
        harness.acme.effects.release(held, ["acme|e1|sub"])
        (row,) = of_event(harness, "e1").rows
        assert [(one.ended, one.text) for one in row.tries] == [("given back", "released without running")]

    @pytest.mark.parametrize(
        ("since", "text"),
        [
            ("removed", "dropped: its subscription was removed before it ran"),
            ("disabled", "dropped: its subscription was disabled before it ran"),
            ("edited", "dropped: its subscription was edited and no longer matched"),
        ],
    )
    def test_an_effect_that_was_dropped(self, harness: Harness, since: str, text: str) -> None:
        add_subscription(harness.acme, subscription())
        runtime = drained(harness)
        if since == "disabled":
            harness.acme.part(MongoSubscriptions).set_enabled("sub", enabled=False)
        else:
            harness.acme.part(MongoSubscriptions).remove("sub")
        if since == "edited":
            harness.acme.part(MongoSubscriptions).add(subscription(types=("other",)))
        run_whole(harness.acme, runtime)
        (row,) = of_event(harness, "e1").rows
        assert row.text.startswith(text)
        assert [one.ended for one in row.tries] == ["drop"]

    def test_operators_actions_are_shown_with_their_names_and_reasons(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())

        def fails(run: Any) -> None:  # noqa: ARG001 - a bot's signature
            raise DefinitiveError("no")

        append(harness.acme, harness.runtime(), "e1")
        drain_whole(harness.acme, harness.runtime())
        run_slice(harness.acme, harness.runtime({"bot": fails}))
        _settled(harness, "replay", "fixed")
        (told,) = of_event(harness, "e1").rows
        assert [(one.what, one.by, one.why) for one in told.asked] == [("replayed", "ann", "fixed")]
        assert (told.state, told.attempts, [one.ended for one in told.tries]) == ("pending", 0, ["fail"])
        harness.advance(timedelta(minutes=1))
        run_slice(harness.acme, harness.runtime({"bot": fails}, worker="worker-2"))
        _settled(harness, "discard", "too late")
        found = of_effect(harness, "acme|e1|sub")
        assert found.row is not None
        assert [one.what for one in found.row.asked] == ["replayed", "discarded"]
        assert [(one.worker, one.ended) for one in found.row.tries] == [("worker-1", "fail"), ("worker-2", "fail")]
        assert found.row.text.startswith("failed, and was cancelled by an operator, at ")
        assert [one.operation for one in found.asked] == ["replay", "discard"]
        harness.advance(timedelta(days=8))
        harness.expire_now()
        found = of_effect(harness, "acme|e1|sub")
        assert found.row is None
        assert [(one.what, one.by, one.why) for one in found.asked] == [
            ("replayed", "ann", "fixed"),
            ("discarded", "ann", "too late"),
        ]
        assert found.verdict == "call is no longer stored; its last run failed: DefinitiveError: no"

    def test_expired_effects_are_distinguished_from_missing_ones(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        runtime = drained(harness)
        run_whole(harness.acme, runtime)
        drained(harness, "e2")
        harness.remove_raw("trigger_effects", "acme|e2|sub")
        assert of_event(harness, "e2").verdict == ("fired: subscription sub: call is missing; run `outbox audit`")
        harness.advance(timedelta(days=8))
        harness.expire_now()
        assert of_event(harness, "e1").verdict == "fired: subscription sub: call is no longer stored; its bot finished"
        assert "call may have been deleted" in of_event(harness, "e2").verdict
        assert of_rule(harness).rows == {"gone": 2}

    @pytest.mark.long
    def test_a_match_is_still_shown_after_its_effects_expire(self, harness: Harness) -> None:
        runtime = lived(harness)
        expected = {}
        for seq in range(1, EVENTS + 1):
            found = of_event(harness, seq)
            expected[seq] = found.verdict.partition(":")[0]
            assert not found.left
        # Of a rule that is gone, an event that was replayed, or a card that is gone by now, the run alone can tell.
        for rule in harness.acme.part(MongoSubscriptions).all():
            harness.acme.part(MongoSubscriptions).remove(rule.sub_id)
        harness.advance(timedelta(days=8))
        harness.expire_now()
        rest = {row["seq"] for row in harness.raw("trigger_effects")}
        for seq in range(1, EVENTS + 1):
            found = of_event(harness, seq)
            assert found.verdict.partition(":")[0] == expected[seq], found.verdict
            assert found.left or found.rows or expected[seq] != "fired"
        assert len(rest) < EVENTS
        del runtime

    def test_a_run_record_reveals_an_effect_that_is_not_in_the_journal(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        run_whole(harness.acme, drained(harness))
        harness.remove_raw("trigger_effects", "acme|e1|sub")
        harness.acme.part(MongoSubscriptions).remove("sub")
        (cursor,) = harness.raw("trigger_cursors", _id="acme")
        entry = {**cursor["journal"][0], "skips": [{"seq": 1, "reason": "card_gone"}], "rows": 0}
        harness.change("trigger_cursors", "acme", journal=[entry])
        found = of_event(harness, "e1")
        assert found.verdict == "fired: subscription sub: call is no longer stored; its bot finished"
        assert [(one.effect_id, one.run is not None) for one in found.left] == [("acme|e1|sub", True)]

    def test_effects_of_a_drain_that_died_before_its_cursor_moved(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        runtime = drained(harness)
        run_whole(harness.acme, runtime)
        harness.change("trigger_cursors", "acme", seq=0, journal=[])
        found = of_event(harness, "e1")
        assert found.stands is DrainStatus.WAITING
        assert found.verdict.startswith("fired: subscription sub, bot bot: its bot finished, at ")
        assert "; the cursor has not reached it yet: waiting for a drain" in found.verdict

    def test_a_subscription_that_cannot_be_read(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        drained(harness)
        (rule,) = harness.raw("trigger_subscriptions")
        harness.change("trigger_subscriptions", rule["_id"], bot_id=7)
        assert (
            "its subscription is unreadable, so every attempt fails until it is fixed: "
            in of_event(harness, "e1").verdict
        )
        drained(harness, "e2")
        assert of_event(harness, "e2").verdict.startswith(
            "did not fire: there were no subscriptions; an unreadable subscription matches nothing: "
        )

    def test_a_damaged_effect_is_reported_as_far_as_it_can_be(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        drained(harness)
        for damage in (
            {"state": 7, "attempts": "x"},
            {"not_before": "soon", "history": "none"},
            {"state": "done", "outcome": 4, "history": [7, {"edge": 3, "claim_id": "c"}]},
            {"state": "claimed", "not_before": None, "claimed_at": 3},
        ):
            harness.put_raw("trigger_effects", {**harness.row("acme|e1|sub"), **damage})
            (row,) = of_event(harness, "e1").rows
            assert row.text


class TestCards:
    def put(self, harness: Harness, card_id: str = "c1", **fields: Any) -> None:
        with harness.acme.transactions.begin() as transaction:
            harness.acme.part(MongoCards).put(Card(tenant_id="acme", card_id=card_id, **fields), transaction)
            transaction.commit()

    def test_a_cards_events_come_newest_first_each_with_its_verdict(self, harness: Harness) -> None:
        self.put(harness, state="doing", labels=("bug",))
        add_subscription(harness.acme, subscription(labels=("ship",)))
        runtime = harness.runtime({"bot": lambda run: None})  # noqa: ARG005 - a bot's signature
        for number in range(1, 6):
            labels = ("ship",) if number % 2 else ()
            append(harness.acme, runtime, f"e{number}", source="board", subject="c1", labels=labels)
        append(harness.acme, runtime, "elsewhere", source="board", subject="c2")
        drain_whole(harness.acme, runtime)
        run_whole(harness.acme, runtime)
        found = of_card(harness, "c1", limit=3)
        assert [event.seq for event in found.events] == [5, 4, 3]
        assert found.verdict.startswith(
            "in doing, labels [bug]; its newest event fired: subscription sub, bot bot: its bot"
        )
        assert found.events[1].verdict == "did not fire: subscription sub needs labels [ship], the event had []"
        assert found.next_before == 3
        rest = of_card(harness, "c1", before=3, limit=3)
        assert ([event.seq for event in rest.events], rest.next_before) == ([2, 1], None)

    def test_a_card_that_is_gone_and_one_that_never_was(self, harness: Harness) -> None:
        self.put(harness, deleted_at=harness.now())
        assert of_card(harness, "c1").verdict.startswith("deleted at ")
        append(harness.acme, harness.runtime(), "e1", source="board", subject="lost")
        assert of_card(harness, "lost").verdict.startswith("there is no such card; its newest event has not fired")
        with pytest.raises(CardNotFoundError, match="no card 'none'"):
            of_card(harness, "none")


class TestSubscriptions:
    def test_the_last_events_are_counted_by_what_came_of_them(self, harness: Harness) -> None:
        runtime = harness.runtime({"bot": lambda run: None})  # noqa: ARG005 - a bot's signature
        append(harness.acme, runtime, "before")
        add_subscription(harness.acme, subscription(types=("thing",), labels=("ship",)))
        append(harness.acme, runtime, "a1", "a2", labels=("ship",))
        append(harness.acme, runtime, "b1", "b2", "b3")
        append(harness.acme, runtime, "c1", type="other")
        append(harness.acme, runtime, "d1", run_id="r")
        drain_whole(harness.acme, runtime)
        run_whole(harness.acme, runtime)
        append(harness.acme, runtime, "not-drained", labels=("ship",))
        found = of_rule(harness)
        assert (found.first_seq, found.last_seq, found.looked_at, found.matched) == (1, 8, 8, 2)
        assert [(reason.name, reason.count, reason.event_id) for reason in found.reasons] == [
            ("labels", 3, "b3"),
            ("horizon", 1, "before"),
            ("observational", 1, "d1"),
            ("types", 1, "c1"),
        ]
        assert found.reasons[0].text == "the subscription needs labels [ship], the event had []"
        assert found.rows == {"done:delivered": 2}
        assert found.verdict == "is enabled; matched 2 of the last 8 events (2 done:delivered)"
        few = of_rule(harness, limit=2)
        assert (few.first_seq, few.last_seq, few.looked_at, few.matched) == (7, 8, 2, 0)
        assert "; most common reason: " in few.verdict

    def test_a_removed_subscription_is_explained_while_its_history_is_kept(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        drained(harness)
        harness.acme.part(MongoSubscriptions).remove("sub")
        found = of_rule(harness)
        assert (found.rule, found.matched) == (None, 1)
        assert found.verdict.startswith("was removed; matched 1 of the last 1 events")
        with pytest.raises(SubscriptionNotFoundError, match="no subscription 'none'"):
            of_rule(harness, "none")

    def test_a_disabled_subscription_and_one_of_a_tenant_without_events(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        assert of_rule(harness).verdict == "is enabled; no events have been drained yet"
        harness.acme.part(MongoSubscriptions).set_enabled("sub", enabled=False)
        assert of_rule(harness).verdict == "is disabled; no events have been drained yet"


class TestRuns:
    def test_a_run_is_traced_back_to_its_event(self, harness: Harness) -> None:
        TestCards().put(harness, state="doing")
        add_subscription(harness.acme, subscription())
        runtime = drained(harness, source="board", subject="c1")
        run_whole(harness.acme, runtime)
        found = of_effect(harness, "acme|e1|sub")
        assert found.verdict.startswith("done: its bot finished, at ")
        assert found.verdict.endswith("(claimed once, attempts used: 0)")
        assert found.row is not None
        assert found.run is not None
        assert found.run.result == {"ran": "e1"}
        assert found.rule is not None
        assert (found.rule.sub_id, found.rule.verdict) == ("sub", MatchOutcome.MATCHED)
        assert found.event is not None
        assert (found.event.seq, found.event.event_id, found.event.rows) == (1, "e1", ())
        assert found.card is not None
        assert found.card.state == "doing"

    def test_a_run_stays_longer_than_its_effect(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        runtime = drained(harness)
        run_whole(harness.acme, runtime)
        harness.advance(timedelta(days=8))
        harness.expire_now()
        found = of_effect(harness, "acme|e1|sub")
        assert found.row is None
        assert found.verdict.startswith("call is no longer stored; its bot finished at ")
        assert found.event is not None

    def test_a_dead_event_is_an_effect_too(self, harness: Harness) -> None:
        runtime = harness.runtime()
        append(harness.acme, runtime, "e1")
        harness.change("board_events", "acme|e1", type=7)
        drain_whole(harness.acme, runtime)
        found = of_effect(harness, "acme|#event|acme|e1")
        assert found.verdict.startswith("failed: kept as a failed event since ")
        assert found.event is not None
        assert (found.event.seq, found.rule, found.card) == (1, None, None)

    def test_an_effect_whose_event_is_not_there(self, harness: Harness) -> None:
        add_subscription(harness.acme, subscription())
        drained(harness)
        harness.remove_raw("board_events", "acme|e1")
        found = of_effect(harness, "acme|e1|sub")
        assert (found.event, found.rule) == (None, None)
        assert found.verdict.startswith("pending: due since ")


@pytest.mark.promise("O06")
def test_a_missing_object_is_reported_in_one_line(harness: Harness) -> None:
    append(harness.acme, harness.runtime(), "e1")
    for event, text in (
        ("none", "tenant acme has no event 'none' in its log"),
        (2, "tenant acme has no event at sequence 2: its log has sequence numbers 1 to 1"),
        (0, "tenant acme has no event at sequence 0"),
    ):
        with pytest.raises(EventNotFoundError, match=text):
            of_event(harness, event)
    with pytest.raises(EventNotFoundError, match="has no events yet"):
        explain(harness.other, harness.limits, [], event=1)
    with pytest.raises(EventNotFoundError):
        explain(harness.other, harness.limits, [], event="e1")
    for effect in ("acme|e1|none", "nothing", "", "other|e1|sub"):
        with pytest.raises(EffectNotFoundError, match="outbox effects list"):
            of_effect(harness, effect)
    for asked in ({}, {"event": 1, "card": "c"}, {"event": 1, "limit": 0}, {"event": 1, "limit": 9_999}):
        with pytest.raises(InvalidInputError):
            explain(harness.acme, harness.limits, [], **asked)


@pytest.mark.long
def test_a_whole_history_is_explained_as_it_is(harness: Harness) -> None:
    """Of each number: what is said to have matched is what has rows, and what is said to be skipped is recorded."""
    lived(harness)
    rows = harness.raw("trigger_effects")
    skips = {skip["seq"]: skip["reason"] for entry in harness.journal() for skip in entry["skips"]}
    seen = set()
    for seq in range(1, EVENTS + 1):
        found = of_event(harness, seq)
        assert found.drained is not None
        assert found.drained.skip == skips.get(seq, "")
        launches = {row["sub_id"] for row in rows if row["seq"] == seq and row["kind"] == "launch"}
        assert {rule.sub_id for rule in found.rules if rule.verdict is MatchOutcome.MATCHED} == launches, seq
        assert {row.effect_id for row in found.rows} == {row["_id"] for row in rows if row["seq"] == seq}
        assert found.verdict.startswith("fired: ") is any(row.kind != "dead_event" for row in found.rows)
        seen |= {rule.verdict for rule in found.rules}
    assert seen == set(MatchOutcome) - {MatchOutcome.DISABLED, MatchOutcome.OTHER_RELEASE}


def test_an_explanation_changes_nothing(harness: Harness) -> None:
    add_subscription(harness.acme, subscription())
    runtime = drained(harness, source="board", subject="c1")
    TestCards().put(harness)
    drained(harness, "e2", source="board", subject="c1")
    run_slice(harness.acme, runtime)
    names = ("trigger_effects", "runs", "trigger_cursors", "board_events", "event_sequences", "trigger_subscriptions")
    before = [harness.raw(name) for name in (*names, "rule_sets", "rule_versions", "run_audit", "drain_journal")]
    of_event(harness, "e1", data=True)
    of_card(harness, "c1")
    of_rule(harness)
    of_effect(harness, "acme|e2|sub")
    assert [
        harness.raw(name) for name in (*names, "rule_sets", "rule_versions", "run_audit", "drain_journal")
    ] == before


def test_the_data_of_an_event_is_there_only_if_it_is_asked_for(harness: Harness) -> None:
    append(harness.acme, harness.runtime(), "e1", data={"card": "4711"})
    assert of_event(harness, "e1").event.data is None
    assert of_event(harness, "e1", data=True).event.data == {"card": "4711"}
