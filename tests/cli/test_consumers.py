"""`outbox consumers` and `outbox dead` on a real database: what they print, for people and for programs."""

from __future__ import annotations

import json
import os
import socket
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest
from click.testing import CliRunner

from outbox_core import InvalidInputError, LifecycleConsumer, Observation, Observer, Outbox
from outbox_core.cli import outbox
from outbox_core.errors import ConsumerNotFoundError
from outbox_core.observers.consumers import Start
from tests.harness.on_mongo import MongoHarness

if TYPE_CHECKING:
    from collections.abc import Iterator

    from click.testing import Result
    from pymongo.database import Database


LONG = timedelta(hours=1)


class Deployed:
    """A database that the environment names, with four cards."""

    def __init__(self, opened: Outbox, harness: MongoHarness) -> None:
        self.outbox = opened
        self.harness = harness
        self.consumers = opened.consumers("acme")
        opened.boards("acme").create_board("bugs", ["todo"])
        for number in range(1, 5):
            opened.boards("acme").create_card("bugs", "A card", card_id=f"c{number}")

    def delete(self, *card_ids: str) -> None:
        for card_id in card_ids:
            self.outbox.boards("acme").delete_card(card_id)

    def poll(self, fails: str = "", times: int = 1) -> None:
        """Poll consumer `cache`, an hour between two polls; it fails at one card."""

        def observe(told: Observation) -> None:
            if told.event.task_id == fails:
                raise ValueError("this text is kept nowhere")

        consumer = LifecycleConsumer(
            self.outbox, "acme", Observer(consumer_id="cache", function=observe, start=Start.BEGINNING)
        )
        for _ in range(times):
            consumer.poll_once()
            self.harness.advance(LONG)


@pytest.fixture
def deployed(named_database: Database[dict[str, Any]], monkeypatch: pytest.MonkeyPatch) -> Iterator[Deployed]:
    monkeypatch.setenv("COLUMNS", "200")
    opened = Outbox.from_settings()
    yield Deployed(opened, MongoHarness(named_database))
    opened.close()


def run(*words: str) -> Result:
    return CliRunner().invoke(outbox, words)


def text(*words: str) -> str:
    result = run(*words, "--tenant", "acme")
    assert result.exit_code == 0, result.stderr
    return result.stdout


def document(*words: str) -> Any:
    result = run(*words, "--tenant", "acme", "--json")
    assert result.exit_code == 0, result.stderr
    assert result.stdout.count("\n") == 1
    return json.loads(result.stdout)


def test_a_consumer_is_registered_watched_and_retired_and_its_status_is_shown(deployed: Deployed) -> None:
    assert text("consumers", "lag") == "tenant acme has no lifecycle events yet\nconsumer  lag  waiting since\n"
    said = text("consumers", "register", "cache", "--start", "beginning", "--by", "ann")
    assert said == "cache is registered, and begins at the first event\n"
    again = run("consumers", "register", "cache", "--start", "latest", "--tenant", "acme")
    assert (again.exit_code, again.stderr) == (
        0,
        "already registered with start beginning; --start was ignored\n",
    )
    said = text("consumers", "register", "mailer", "--start", "latest")
    assert said == "mailer is registered, and begins by reconciling with the current records\n"
    deployed.delete("c1", "c2")
    deployed.poll()
    assert (
        text("consumers", "lag").splitlines()[0]
        == "latest lifecycle event 2, 2 events retained starting at 1: mailer has no cursor yet"
    )
    cache, mailer = document("consumers", "list")["consumers"]
    assert (cache["state"], cache["cursor"], cache["lag"], cache["lease_owner"]) == ("active", 2, 0, None)
    assert (mailer["state"], mailer["cursor"], mailer["lag"]) == ("to begin", None, 2)
    assert mailer["waiting_since"].endswith("Z")
    assert text("consumers", "retire", "mailer", "--by", "ann", "--why", "unused") == "mailer is retired\n"
    assert text("consumers", "retire", "mailer") == "nothing to do: mailer is retired already\n"
    lag = document("consumers", "lag")
    assert (lag["head"], lag["floor"], lag["acknowledged_by_all"], lag["held_by"]) == (2, 1, 2, [])
    assert lag["why"] == "no consumer needs these events; they are kept for the retention period"
    assert [one["consumer_id"] for one in document("consumers", "list")["consumers"]] == ["cache"]
    assert [one["state"] for one in document("consumers", "list", "--all")["consumers"]] == ["active", "retired"]
    said = text("consumers", "register", "mailer", "--start", "latest")
    assert said == "mailer is registered, and reconciles first\n"
    said = text("consumers", "register", "cache", "--start", "beginning")
    assert said == "cache is registered, and continues after event 2\n"


@pytest.mark.promise("L22")
def test_an_id_that_a_restart_would_change_is_refused_in_one_line_and_nothing_is_written(deployed: Deployed) -> None:
    for wrong in ("worker-9f8e7d6c5b4a3210", f"cache-{os.getpid()}", socket.gethostname(), "cache 1", ""):
        result = run("consumers", "register", "--tenant", "acme", "--start", "latest", wrong)
        assert (result.exit_code, result.stdout) == (2, "")
        assert result.stderr.count("\n") == 1
        with pytest.raises(InvalidInputError):
            deployed.consumers.register(wrong, start="latest")
    assert deployed.consumers.all() == []


def test_a_missing_object_is_reported_in_one_line_with_exit_code_1(deployed: Deployed) -> None:
    text("consumers", "register", "cache", "--start", "beginning")
    for words in (
        ("consumers", "show", "nosuch"),
        ("consumers", "retire", "nosuch"),
        ("consumers", "reconcile", "nosuch"),
        ("pause", "consumer", "cache", "nosuch", "--why", "rebuilt"),
        ("resume", "consumer", "nosuch"),
    ):
        result = run(*words, "--tenant", "acme")
        assert (result.exit_code, result.stdout) == (1, "")
        assert result.stderr == "outbox: tenant acme has no consumer 'nosuch'\n"
    assert deployed.consumers.get("cache").paused_at is None, "nothing is done by halves"
    with pytest.raises(ConsumerNotFoundError):
        deployed.outbox.pause_consumer("acme", "nosuch", by="ann", why="rebuilt")
    for asked in (("show",), ("replay", "--why", "mended"), ("discard", "--why", "done by hand")):
        result = run("dead", *asked, "acme|#delivery|cache|nosuch")
        assert (result.exit_code, result.stderr) == (1, "outbox: consumer 'cache' has no dead letter 'nosuch'\n")


def test_a_consumer_that_must_reconcile_and_cannot_says_so_and_continues_after_skip(deployed: Deployed) -> None:
    text("consumers", "register", "cache", "--start", "beginning")
    deployed.delete("c1")
    assert text("pause", "consumer", "--why", "rebuilt") == "consumer cache of tenant acme is paused\n"
    again = text("pause", "consumer", "cache", "--why", "rebuilt")
    assert again == "nothing to do: consumer cache of tenant acme is paused already\n"
    deployed.poll()
    assert document("consumers", "show", "cache")["consumer"]["state"] == "paused"
    assert text("resume", "consumer", "cache") == "consumer cache of tenant acme is resumed\n"
    assert text("consumers", "reconcile", "cache", "--by", "ann") == "cache reconciles at its next poll\n"
    deployed.poll()
    assert "must reconcile: reconciliation was requested" in text("consumers", "list")
    shown = document("consumers", "show", "cache")["consumer"]
    assert (shown["state"], shown["stopped_for"]) == ("stopped", "reconciliation was requested")
    said = text("consumers", "reconcile", "cache", "--skip", "--by", "ann", "--why", "nothing of it matters")
    assert said == "cache continues after event 1; earlier events are skipped\n"
    assert document("consumers", "show", "cache")["consumer"]["state"] == "active"


@pytest.mark.long
@pytest.mark.promise("L10", "L11")
def test_a_dead_letter_is_listed_shown_replayed_and_discarded(deployed: Deployed) -> None:
    text("consumers", "register", "cache", "--start", "beginning")
    deployed.delete("c1", "c2", "c3")
    deployed.poll(fails="c1")
    shown = text("consumers", "show", "cache")
    assert "failing.failure_class" in shown
    assert "datetime" not in shown
    assert "ValueError, attempt 1: task-deleted:c1:" in text("consumers", "list")
    deployed.poll(fails="c1", times=10)
    deployed.poll(fails="c2", times=10)
    (letter,) = document("dead", "list")["letters"]
    assert (letter["kind"], letter["seq"], letter["consumer_id"], letter["attempts"]) == ("delivery", 1, "cache", 10)
    letter_id, event_id = letter["letter_id"], letter["event_id"]
    assert letter_id == f"acme|#delivery|cache|{event_id}"

    def shown_letter() -> Any:
        result = run("dead", "show", letter_id, "--json")
        assert result.exit_code == 0, result.stderr
        assert "kept nowhere" not in result.stdout
        return json.loads(result.stdout)

    def said(*words: str) -> str:
        result = run("dead", *words, letter_id, "--by", "ann", "--why", "mended")
        assert result.exit_code == 0, result.stderr
        return result.stdout

    assert shown_letter()["dead"] is True
    event = shown_letter()["delivery"]["event"]
    assert (event["task_id"], event["prior_column"]) == ("c1", "todo")
    settled = "0 dead letters replayed; 1 were already replayed or discarded\n"
    assert [said("replay"), said("replay")] == ["1 dead letter replayed\n", settled]
    deployed.poll(fails="c1")
    assert document("dead", "list", "--kind", "delivery")["letters"][0]["replays"] == 1
    assert said("replay") == "1 dead letter replayed\n"
    deployed.poll()
    assert document("dead", "list") == {"letters": [], "next_after": None}
    assert said("replay") == settled
    assert said("discard") == settled.replace("replayed", "discarded", 1)
    now = shown_letter()
    assert (now["dead"], now["state"], now["delivery"]["settled_why"]) == (False, "resolved", "observed")
