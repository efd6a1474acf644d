"""`outbox dead` on a real database: what it lists, settles and says, and two operators who replay an outage at once."""

from __future__ import annotations

import contextlib
import json
import shlex
import signal
import subprocess
import sys
from collections import Counter
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from click.testing import CliRunner

from outbox_core.cli import outbox
from outbox_core.engine.model.effect import LAUNCH
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from tests.harness.base import ACME
from tests.harness.examples import dead_event, materialize, subscription
from tests.harness.lifecycle import parked
from tests.harness.on_mongo import MongoHarness
from tests.waiting import wait_until

if TYPE_CHECKING:
    from click.testing import Result
    from pymongo.database import Database


SECRET = "whsec_never-to-be-printed"  # noqa: S105 - it is to be seen nowhere
SAID = ("--by", "ann", "--why", "mended")


@pytest.fixture
def harness(named_database: Database[dict[str, Any]], monkeypatch: pytest.MonkeyPatch) -> MongoHarness:
    """A database that the environment names."""
    monkeypatch.setenv("COLUMNS", "200")
    return MongoHarness(named_database)


def failed(harness: MongoHarness, count: int, *, tenant: str = ACME, error_class: str = "KeyError") -> None:
    """Have rows that an outage has parked, their budget spent."""
    store = harness.store.tenant(tenant)
    store.part(MongoSubscriptions).add(subscription(tenant=tenant))
    materialize(store, count, now=harness.now())
    harness.database["trigger_effects"].update_many(
        {"tenant_id": tenant, "state": "pending"},
        [
            {
                "$set": {
                    "state": "failed",
                    "attempts": 6,
                    "claims": 6,
                    "error_class": error_class,
                    "last_error": "the mail server is away",
                    "updated_at": "$$NOW",
                    "history": [{"edge": "fail", "at": "$$NOW", "error": "the mail server is away"}],
                }
            }
        ],
    )


def run(*words: str, code: int = 0) -> Result:
    result = CliRunner().invoke(outbox, ["dead", *words])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    assert result.exit_code == code, (result.stdout, result.stderr)
    return result


def document(*words: str, code: int = 0) -> Any:
    result = run(*words, "--json", code=code)
    assert result.stdout.count("\n") == 1
    return json.loads(result.stdout)


def ids(*words: str) -> list[str]:
    return [one["letter_id"] for one in document("list", *words)["letters"]]


@pytest.mark.promise("O01")
def test_dead_letters_are_listed_filtered_and_paged(harness: MongoHarness) -> None:
    failed(harness, 3)
    failed(harness, 2, tenant="other", error_class="TimeoutError")
    parked(harness.acme, 1)
    harness.acme.effects.materialize([dead_event("acme|e9")], harness.now())
    every = ids()
    assert len(every) == 7
    assert ids("--tenant", "other") == ["other|e1|sub", "other|e2|sub"]
    assert ids("--kind", "event") == ["acme|#event|acme|e9"]
    assert len(ids("--kind", "event", "--kind", "delivery")) == 2
    assert len(ids("--consumer", "cache")) == 1
    assert ids("--bot", "bot", "--error-class", "TimeoutError") == ids("--tenant", "other")
    assert len(ids("--subscription", "sub", "--since", "1h")) == 5
    assert ids("--until", "2020-01-01T00:00:00Z") == []
    first = document("list", "--limit", "5")
    rest = document("list", "--limit", "5", "--after", first["next_after"])
    assert [one["letter_id"] for one in (*first["letters"], *rest["letters"])] == every
    assert rest["next_after"] is None
    said = run("list", "--limit", "2", "--bot", "bot")
    again = said.stderr.partition("there may be more: ")[2]
    assert run(*shlex.split(again)[2:]).exit_code == 0
    row = document("list", "--tenant", "other")["letters"][0]
    assert (row["kind"], row["bot_id"], row["attempts"], row["error"]) == (
        "effect",
        "bot",
        6,
        "the mail server is away",
    )
    assert run("list", "--bot", "nobody").stderr == "no dead letters found\n"


@pytest.mark.promise("O01", "O07")
def test_a_dead_letter_is_shown_whole_without_the_arguments_of_its_run(harness: MongoHarness) -> None:
    failed(harness, 1)
    harness.put_raw("runs", {"_id": "acme|e1|sub", "tenant_id": ACME, "bot_id": "bot", "args": {"token": SECRET}})
    shown = document("show", "acme|e1|sub")
    assert (shown["dead"], shown["state"], shown["delivery"]) == (True, "failed", None)
    assert shown["row"]["kind"] == LAUNCH
    assert shown["row"]["run"] == {"_id": "acme|e1|sub", "tenant_id": ACME, "bot_id": "bot"}
    assert shown["row"]["history"][0]["edge"] == "fail"
    told = run("show", "acme|e1|sub").stdout
    assert "history.1.edge" in told
    assert SECRET not in told + json.dumps(shown)
    assert "never was a dead letter" in run("show", _pending(harness), code=1).stderr


def _pending(harness: MongoHarness) -> str:
    return materialize(harness.acme, 1, now=harness.now(), first=50)[0]


@pytest.mark.promise("O01")
def test_a_dry_run_reports_by_tenant_bot_and_error_and_writes_nothing(harness: MongoHarness) -> None:
    failed(harness, 3)
    failed(harness, 2, tenant="other", error_class="TimeoutError")
    before = harness.raw("trigger_effects")
    found = document("replay", "--all", "--dry-run")
    assert (found["settled"], found["dry_run"]) == (5, True)
    assert found["found"] == [
        {"tenant_id": "acme", "kind": "effect", "name": "bot", "error_class": "KeyError", "letters": 3},
        {"tenant_id": "other", "kind": "effect", "name": "bot", "error_class": "TimeoutError", "letters": 2},
    ]
    told = run("discard", "acme|e1|sub", "--dry-run").stdout
    assert told.splitlines()[-1] == "1 dead letter would be discarded"
    assert (harness.raw("trigger_effects"), harness.raw("run_audit")) == (before, [])


@pytest.mark.promise("O01")
def test_dead_letters_are_replayed_by_filter_and_discarded_by_id_and_audited(harness: MongoHarness) -> None:
    failed(harness, 3)
    failed(harness, 1, tenant="other")
    done = document("replay", "--tenant", "acme", *SAID, "--rate", "500/s")
    assert (done["settled"], done["taken"], done["failed"], done["ended"]) == (3, 0, 0, True)
    assert run("discard", "other|e1|sub", *SAID).stdout == "1 dead letter discarded\n"
    audited = Counter((row["code"], row["tenant_id"], row["by"], row["why"]) for row in harness.raw("run_audit"))
    assert audited == {
        ("dead-letter:replayed", "acme", "ann", "mended"): 3,
        ("dead-letter:discarded", "other", "ann", "mended"): 1,
    }
    assert ids() == []


@pytest.mark.promise("O01")
def test_failures_are_reported_with_their_reasons_and_exit_code_1(harness: MongoHarness) -> None:
    failed(harness, 1)
    harness.acme.effects.materialize([dead_event("acme|e9")], harness.now())
    result = run("replay", "--all", *SAID, code=1)
    assert result.stdout == "1 dead letter replayed; 1 failed\n"
    assert result.stderr == "acme|#event|acme|e9: the log has no such event at sequence 1\n"


@pytest.mark.promise("O01", "O06")
@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("replay", "--all", "--by", "ann\nbob", "--why", "mended"), "by: give the operator's name in one line"),
        (("replay", "--all", "--why", "x" * 301), "why: give the reason in one line"),
        (("replay", "no-letter", *SAID), "'no-letter' is not a dead letter id"),
        (("replay", "--since", "soon", *SAID), "--since: 'soon' is not a valid time"),
        (("discard", "--until", "30", *SAID), "--until: '30' has no unit"),
        (("list", "--since", "1.5 ago"), "--since: '1.5 ago' has no unit"),
        (("replay", "--until", "2026-13-01", *SAID), "--until: '2026-13-01' is not a valid time"),
        (("replay", "--tenant", "a b", *SAID), "tenant: 'a b' is not an id"),
        (("discard", "--bot", "b", "--consumer", "c", *SAID), "consumer: cannot be combined with bot"),
        (("list", "--after", "acme@soon"), "after: 'soon' is not a valid pagination cursor"),
        (("show", "a"), "'a' is not a dead letter id"),
    ],
)
def test_bad_input_is_reported_in_one_line_and_nothing_is_written(
    harness: MongoHarness, words: tuple[str, ...], said: str
) -> None:
    failed(harness, 1)
    before = harness.raw("trigger_effects")
    result = run(*words, code=2)
    assert result.stdout == ""
    assert result.stderr.startswith(f"outbox: {said}")
    assert result.stderr.count("\n") == 1
    assert (harness.raw("trigger_effects"), harness.raw("run_audit")) == (before, [])


@pytest.mark.long
@pytest.mark.promise("O01")
def test_ctrl_c_prints_how_to_continue_and_that_handles_the_remaining_dead_letters(harness: MongoHarness) -> None:
    failed(harness, 6)
    words = [str(Path(sys.executable).with_name("outbox")), "dead", "replay", "--bot", "bot", *SAID, "--rate", "2/s"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as running:
        wait_until(lambda: len(harness.raw("run_audit")) >= 2, timeout=30)
        running.send_signal(signal.SIGINT)
        out, err = running.communicate(timeout=60)
    done = len(harness.raw("run_audit"))
    assert (running.returncode, done in {2, 4}) == (1, True), err
    again = err.partition("to continue, run: ")[2].splitlines()[0]
    assert "--until 20" in again
    assert out == f"{done} dead letters replayed\n"
    result = CliRunner().invoke(outbox, shlex.split(again)[1:])
    assert (result.exit_code, result.stdout) == (0, f"{6 - done} dead letters replayed\n")
    assert Counter(row["subject"] for row in harness.raw("run_audit")).total() == 6
    assert {row["state"] for row in harness.raw("trigger_effects")} == {"pending"}


OPERATOR = """
import sys
from outbox_core import Outbox

outbox = Outbox.from_settings()
letters = outbox.dead_letters(error_class="ConnectionRefusedError")
outbox.store.maintenance.now()
print("ready", flush=True)
sys.stdin.readline()
report = letters.replay(by=sys.argv[1], why="the mail server is back", rate=int(sys.argv[2]))
print(report.settled, report.taken, report.failed, report.ended, flush=True)
outbox.close()
"""
ROWS, RATE = 5_000, 1_000


@pytest.mark.soak
@pytest.mark.promise("O01")
@pytest.mark.scenario(19)
def test_two_operators_who_replay_the_dead_letters_of_an_outage_replay_each_once(harness: MongoHarness) -> None:
    failed(harness, ROWS, error_class="ConnectionRefusedError")
    names = ("ann", "bob")
    with contextlib.ExitStack() as running:
        operators = [
            running.enter_context(
                subprocess.Popen(
                    [sys.executable, "-c", OPERATOR, name, str(RATE)],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
            )
            for name in names
        ]
        for one in operators:
            assert one.stdout is not None
            assert one.stdout.readline() == "ready\n"
        began = harness.now()
        for one in operators:
            assert one.stdin is not None
            one.stdin.write("go\n")
            one.stdin.flush()
        told = {name: one.communicate(timeout=200)[0].split() for name, one in zip(names, operators, strict=True)}
    assert [one.returncode for one in operators] == [0, 0]
    assert {(failures, ended) for _, _, failures, ended in told.values()} == {("0", "True")}
    settled = {name: int(count) for name, (count, _, _, _) in told.items()}
    assert sum(settled.values()) == ROWS

    rows = harness.raw("trigger_effects")
    assert Counter((row["state"], row["attempts"], row["claims"]) for row in rows) == {("pending", 0, 6): ROWS}
    assert {tuple(entry["edge"] for entry in row["history"]) for row in rows} == {("fail", "replay")}
    audited = harness.raw("run_audit")
    assert Counter(row["subject"] for row in audited) == Counter(row["_id"] for row in rows)
    assert Counter(row["by"] for row in audited) == Counter({name: count for name, count in settled.items() if count})
    assert {row["_id"]: row["history"][1]["by"] for row in rows} == {row["subject"]: row["by"] for row in audited}
    for name, count in settled.items():
        # The server's clock and the operator's own may differ a little within one machine.
        last = max((row["at"] for row in audited if row["by"] == name), default=began)
        assert last - began >= timedelta(seconds=(count - 100) / RATE - 0.5), "paced"
