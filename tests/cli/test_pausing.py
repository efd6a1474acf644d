"""`outbox pause`, `resume` and `paused` on a real database, and what a paused tenant costs a tick."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest
from click.testing import CliRunner

from outbox_core.cli import outbox, pausing
from outbox_core.common.limits import Limits
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.errors import InvalidInputError
from outbox_core.operations.upkeep.ticks import dispatch_drains, dispatch_slices
from outbox_core.subscriptions.drain import drain_tenant
from outbox_core.subscriptions.pausing import pause_work
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.base import ACME
from tests.harness.examples import append, materialize, said, subscription

if TYPE_CHECKING:
    from outbox_core import Outbox
    from tests.harness.on_mongo import MongoHarness

pytestmark = pytest.mark.promise("O09")


@pytest.fixture
def deployed(named_outbox: Outbox, monkeypatch: pytest.MonkeyPatch) -> Outbox:
    """A database that the environment names, with a rule, a consumer and one event that is not drained yet."""
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setenv("LOGNAME", "operator")
    add_subscription(named_outbox.tenant(ACME), subscription())
    named_outbox.consumers(ACME).register("cache", start="beginning")
    return named_outbox


def run(*words: str, code: int = 0) -> str:
    result = CliRunner().invoke(outbox, words)
    assert result.exit_code == code, result.stderr
    if code:
        assert result.stdout == ""
        return result.stderr
    return result.stdout


def document(*words: str) -> Any:
    return json.loads(run(*words, "--json"))


KINDS = {
    "tenant": ("tenant", ACME),
    "subscription": ("subscription", "--tenant", ACME, "sub"),
    "bot": ("bot", "bot"),
    "bot of a tenant": ("bot", "--tenant", ACME, "bot"),
    "consumer": ("consumer", "--tenant", ACME, "cache"),
}


@pytest.mark.parametrize("words", KINDS.values(), ids=KINDS)
def test_each_kind_is_paused_listed_and_resumed_with_who_and_why(deployed: Outbox, words: tuple[str, ...]) -> None:
    (paused,) = document("pause", *words, "--why", "it floods")["paused"]
    assert (paused["kind"], paused["changed"]) == (words[0], True)
    assert document("pause", *words, "--why", "again", "--by", "bob")["paused"][0]["changed"] is False
    (listed,) = document("paused")["pauses"]
    assert (listed["kind"], listed["by"], listed["why"]) == (words[0], "operator", "it floods")
    assert listed["is_automatic"] is False
    assert document("stats", "--tenant", ACME)["pauses"] == [listed]
    assert "it floods" in run("paused")
    assert "it floods" in run("stats", "--tenant", ACME)
    assert document("resume", *words, "--by", "bob")["resumed"] == [{**paused, "rows": 0}]
    assert document("resume", *words)["resumed"][0]["changed"] is False
    assert document("paused") == {"pauses": []}
    del deployed


def test_subscriptions_are_listed_as_paused_by_themselves_or_by_their_bot(deployed: Outbox) -> None:
    def listed() -> list[bool]:
        return [one["paused"] for one in document("subscriptions", "list", "--tenant", ACME)["subscriptions"]]

    assert listed() == [False]
    for words in (KINDS["subscription"], KINDS["bot"]):
        run("pause", *words, "--why", "it floods")
        assert listed() == [True]
        run("resume", *words)
        assert listed() == [False]
    del deployed


def test_a_resumption_says_how_many_effects_resume(deployed: Outbox) -> None:
    run("pause", *KINDS["subscription"], "--why", "it floods")
    for _ in range(3):
        deployed.append(ACME, type="thing")
    assert drain_tenant(deployed.tenant(ACME), deployed.runtime) is not None
    assert deployed.tenant(ACME).part(MongoAdministeredEffects).counts() == {"paused": 3}
    assert "3 calls resumed" in run("resume", *KINDS["subscription"])
    assert deployed.tenant(ACME).part(MongoAdministeredEffects).counts() == {"pending": 3}


def test_all_consumers_of_a_tenant_are_paused_where_none_is_named(deployed: Outbox) -> None:
    deployed.consumers(ACME).register("search", start="beginning")
    every = document("pause", "consumer", "--tenant", ACME, "--why", "rebuilt")["paused"]
    assert [(one["name"], one["changed"]) for one in every] == [("cache", True), ("search", True)]
    assert [one.paused_at is not None for one in deployed.consumers(ACME).all()] == [True, True]


def test_the_progress_line_of_a_resume_is_terminated(deployed: Outbox, monkeypatch: pytest.MonkeyPatch) -> None:
    run("pause", *KINDS["subscription"], "--why", "it floods")
    deployed.append(ACME, type="thing")
    assert drain_tenant(deployed.tenant(ACME), deployed.runtime) is not None
    monkeypatch.setattr(pausing, "_on_a_terminal", lambda: True)
    result = CliRunner().invoke(outbox, ["resume", *KINDS["subscription"]])
    assert result.stderr == "\r1 call resumed\n"
    assert result.stdout == f"subscription sub of tenant {ACME} is resumed; 1 call resumed\n"


@pytest.mark.parametrize(
    ("words", "code"),
    [
        (("pause", "tenant", ACME), 2),
        (("pause", "tenant", "a|b", "--why", "x"), 2),
        (("pause", "tenant", ACME, "--why", "two\nlines"), 2),
        (("pause", "bot", "", "--why", "x"), 2),
        (("pause", "bot", "shop.send shop.bill", "--why", "x"), 2),
        (("pause", "subscription", "--tenant", ACME, "none", "--why", "x"), 1),
        (("pause", "consumer", "--tenant", ACME, "cache", "none", "--why", "x"), 1),
        (("pause", "consumer", "--tenant", "acmee", "--why", "x"), 1),
        (("resume", "consumer", "--tenant", "acmee"), 1),
        (("resume", "tenant", "a b"), 2),
    ],
)
def test_bad_input_is_one_line_and_pauses_nothing(deployed: Outbox, words: tuple[str, ...], code: int) -> None:
    assert len(run(*words, code=code).splitlines()) == 1
    assert deployed.paused() == []


def test_the_python_api_requires_an_operator_and_a_reason(deployed: Outbox) -> None:
    with pytest.raises(InvalidInputError):
        deployed.pause_tenant(ACME, by="ann", why="")
    with pytest.raises(InvalidInputError):
        deployed.pause_tenant(ACME, by="", why="it floods")
    assert deployed.paused() == []


def test_ticks_cost_the_same_however_much_a_paused_tenant_has(counting_harness: MongoHarness) -> None:
    runtime = counting_harness.runtime({"bot": lambda run: None})  # noqa: ARG005 - a bot's signature
    add_subscription(counting_harness.acme, subscription())
    append(counting_harness.acme, "e1")
    materialize(counting_harness.acme, 1, now=counting_harness.now(), first=1_000)
    pause_work(counting_harness.store, runtime, Scope(PauseKind.TENANT, ACME), said())

    def spent() -> int:
        counting_harness.advance(2 * max(Limits().drain_tick, Limits().sweep_tick))
        before = counting_harness.sent()
        dispatch_drains(counting_harness.store, runtime)
        dispatch_slices(counting_harness.store, runtime)
        return counting_harness.sent() - before

    counting_harness.store.maintenance.estimated_now()  # A store reads the server's clock once.
    single = spent()
    materialize(counting_harness.acme, 20, now=counting_harness.now(), first=1_100)
    few = spent()
    assert (single, few) == (11, 12)  # Without a backlog, the search for further tenants is left out.
    append(counting_harness.acme, *(f"e{number}" for number in range(2, 502)))
    materialize(counting_harness.acme, 500, now=counting_harness.now(), first=2_000)
    assert spent() == few
    assert {row["state"] for row in counting_harness.raw("trigger_effects")} == {"pending"}
