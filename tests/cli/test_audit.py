"""`outbox audit` on a real database: what it proves, finds and mends, what it says, and by which plans it reads."""

from __future__ import annotations

import json
import logging
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest
from click.testing import CliRunner

from outbox_core import InvalidInputError, Outbox
from outbox_core.cli import outbox
from outbox_core.engine.model.dead_letters import REPAIRED
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.operations.audit import audit_tenant, repair_tenant
from outbox_core.operations.audit.report import Repair
from outbox_core.subscriptions.subscribing import add_subscription
from tests.harness.examples import subscription
from tests.harness.on_mongo import MongoHarness
from tests.simulation.audited import EVENTS, lived_before
from tests.simulation.play import append, drain_whole
from tests.stores.profiling import profiled

if TYPE_CHECKING:
    from collections.abc import Callable

    from click.testing import Result
    from pymongo.database import Database


WAITS = "acme|e3|waits"
SAID = ("--by", "ann", "--why", "it was deleted by hand")


@pytest.fixture
def harness(named_database: Database[dict[str, Any]], monkeypatch: pytest.MonkeyPatch) -> MongoHarness:
    """A database that the environment names, with a history of the tenant `acme`."""
    monkeypatch.setenv("COLUMNS", "200")
    harness = MongoHarness(named_database)
    lived_before(harness)
    return harness


def run(*words: str) -> Result:
    result = CliRunner().invoke(outbox, ["audit", *words])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result


def document(*words: str, code: int = 0) -> Any:
    result = run(*words, "--json")
    assert result.exit_code == code, result.stderr
    assert result.stdout.count("\n") == 1
    return json.loads(result.stdout)


@pytest.mark.promise("O03")
def test_a_history_passes_the_audit_with_exit_code_0_and_counts(harness: MongoHarness) -> None:
    result = run("--tenant", "acme")
    assert (result.exit_code, result.stderr) == (0, "")
    told = dict(line.rsplit(maxsplit=1) for line in result.stdout.splitlines() if line.strip())
    assert (told["proven"], told["sequence numbers: void"], told["sequence numbers: poison"]) == ("yes", "1", "1")
    assert told["effects standing"] == str(len(harness.raw("trigger_effects")))
    found = document("--tenant", "acme")
    (tenant,) = found["tenants"]
    assert (found["proven"], tenant["proven"], tenant["findings"], tenant["more"]) == (True, True, [], 0)
    assert (tenant["first_seq"], tenant["last_seq"], tenant["cursor_seq"]) == (1, EVENTS, EVENTS)


@pytest.mark.promise("O03")
def test_an_effect_deleted_by_hand_is_found_with_exit_code_1_and_what_to_do(harness: MongoHarness) -> None:
    harness.remove_raw("trigger_effects", WAITS)
    result = run("--tenant", "acme")
    assert result.exit_code == 1
    (line,) = [line for line in result.stdout.splitlines() if line.startswith("row_missing")]
    assert line.startswith(f"row_missing at 4 {WAITS}: the launch of bot by waits is missing (expected since 20")
    assert line.endswith("`outbox audit --repair` recreates the effect; a finished launch is not repeated")
    (tenant,) = document("--tenant", "acme", code=1)["tenants"]
    assert tenant["found"] == {"row_missing": 1}
    (finding,) = tenant["findings"]
    assert (finding["fault"], finding["effect_id"], finding["repairable"]) == ("row_missing", WAITS, True)
    assert document("--tenant", "acme", "--from", "5")["proven"] is True
    assert document("--tenant", "acme", "--to", "4", code=1)["proven"] is False


@pytest.mark.promise("O03")
def test_a_repair_is_shown_first_then_done_and_audited(harness: MongoHarness) -> None:
    harness.remove_raw("trigger_effects", WAITS)
    plan = run("--tenant", "acme", "--repair", "--dry-run")
    assert plan.exit_code == 1
    assert f"row_missing at 4 {WAITS}" in plan.stdout
    assert harness.raw("run_audit") == []
    done = run("--tenant", "acme", "--repair", *SAID)
    assert done.exit_code == 0
    assert [line for line in done.stdout.splitlines() if line.endswith("; made again")]
    (audit,) = harness.acme.part(MongoAuditLog).rows(code=REPAIRED)
    assert (audit.subject, audit.by, audit.why) == (WAITS, "ann", "it was deleted by hand")
    (tenant,) = document("--tenant", "acme", "--repair", *SAID)["tenants"]
    assert (tenant["found"], tenant["repairs"], tenant["mended"]) == ({}, {}, 0)


@pytest.mark.promise("O03")
def test_every_tenant_is_audited_where_none_is_named(harness: MongoHarness) -> None:
    for tenant in ("another", "third"):
        append(harness.store.tenant(tenant), harness.runtime(), "e1")
        drain_whole(harness.store.tenant(tenant), harness.runtime())
    assert [one["tenant_id"] for one in document()["tenants"]] == ["acme", "another", "third"]
    harness.remove_raw("board_events", "third|e1")
    found = document(code=1)
    assert [one["proven"] for one in found["tenants"]] == [True, True, False]
    assert found["proven"] is False


@pytest.mark.promise("O03")
def test_a_tenant_whose_cursor_is_damaged_keeps_no_other_from_being_audited(harness: MongoHarness) -> None:
    append(harness.store.tenant("another"), harness.runtime(), "e1")
    drain_whole(harness.store.tenant("another"), harness.runtime())
    harness.change("trigger_cursors", "acme", seq="far")
    found = document(code=1)
    assert ([one["tenant_id"] for one in found["tenants"]], list(found["unreadable"])) == (["another"], ["acme"])
    result = run()
    assert result.exit_code == 1
    assert result.stderr.startswith("outbox: the cursor of tenant acme is damaged: seq")
    assert "another" in result.stdout


@pytest.mark.promise("O03")
def test_python_gives_the_same_answers(harness: MongoHarness) -> None:
    harness.remove_raw("trigger_effects", WAITS)
    opened = Outbox.from_settings()
    try:
        assert list(opened.tenants()) == ["acme"]
        report = opened.audit("acme")
        assert (report.found, report.proven) == ({"row_missing": 1}, False)
        assert opened.audit("acme", first_seq=5).proven
        mended = opened.repair("acme", by="ann", why="by hand")
        assert (mended.repairs, mended.proven) == ({WAITS: Repair.MADE}, True)
        for by, why in (("", "x"), ("x", "two\nlines")):
            with pytest.raises(InvalidInputError, match="for the audit log"):
                opened.repair("acme", by=by, why=why)
    finally:
        opened.close()


@pytest.mark.long
@pytest.mark.promise("O06")
@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--tenant", "a b"], "is not an id"),
        (["--tenant", "acme", "--from", "0"], "invalid sequence range 0 to None"),
        (["--tenant", "acme", "--from", "5", "--to", "4"], "invalid sequence range 5 to 4"),
        (["--tenant", "acme", "--from", "one"], "'one' is not a valid integer"),
        (["--tenant", "acme", "--dry-run"], "--dry-run requires --repair"),
        (["--tenant", "acme", "--by", "ann"], "--by and --why require --repair"),
        (["--tenant", "acme", "--repair"], "by: give the operator's name"),
        (["--tenant", "acme", "--repair", "--by", "ann"], "why: give the reason"),
        (["--repair"], "by: give the operator's name"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_bad_input_is_one_line_and_writes_nothing(harness: MongoHarness, words: list[str], said: str) -> None:
    harness.remove_raw("trigger_effects", WAITS)
    names = sorted(harness.database.list_collection_names())
    before = {name: harness.raw(name) for name in names}
    result = run(*words)
    assert (result.exit_code, result.stdout) == (2, "")
    assert said in result.stderr
    assert {name: harness.raw(name) for name in names} == before


def test_an_empty_tenant_is_reported_as_empty(harness: MongoHarness) -> None:
    result = run("--tenant", "typo")
    assert result.exit_code == 0
    assert "tenant typo has no events, subscriptions or calls yet" in result.stderr
    assert harness.raw("board_events", tenant_id="typo") == []


@pytest.mark.promise("O03")
def test_a_store_that_is_unreachable_is_exit_code_3(harness: MongoHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    del harness
    monkeypatch.setenv("OUTBOX_MONGO_URL", "mongodb://127.0.0.1:1/?directConnection=true")
    monkeypatch.setenv("OUTBOX_OP_TIMEOUT", "300ms")
    result = run("--tenant", "acme")
    assert (result.exit_code, result.stdout) == (3, "")
    assert "MongoDB cannot be reached" in result.stderr


def _drained(harness: MongoHarness, events: int) -> None:
    """Leave a log with two rules, drained, whose rows wait."""
    runtime = harness.runtime(slice_time=timedelta(seconds=15))
    for sub_id in ("one", "two"):
        add_subscription(harness.acme, subscription(sub_id))
    append(harness.acme, runtime, *(f"e{number:05d}" for number in range(events)))
    drain_whole(harness.acme, runtime)


def _profiled(harness: MongoHarness, call: Callable[[], object]) -> list[dict[str, Any]]:
    """Return what the server notes down of each reading of the tenant's history."""
    found: list[dict[str, Any]] = []
    # The profile's own size holds few commands that name a thousand ids.
    harness.database.create_collection("system.profile", capped=True, size=64 * 1024 * 1024)
    with profiled(harness.database, found):
        call()
    return [one for one in found if one.get("planSummary", "") and one["op"] in {"query", "getmore", "command"}]


@pytest.mark.long
@pytest.mark.promise("O03")
def test_a_page_costs_few_commands_each_by_its_index(
    mongo_harness: MongoHarness, caplog: pytest.LogCaptureFixture
) -> None:
    """Of 3,000 events with 6,000 rows, a third of them gone: no query looks at more than it returns, but for ends."""
    caplog.set_level(logging.CRITICAL, "outbox")
    harness, total = mongo_harness, 3_000
    _drained(harness, total)
    gone = [row["_id"] for row in harness.raw("trigger_effects", sub_id="one")[::3]]
    harness.database["trigger_effects"].delete_many({"_id": {"$in": gone}})
    operations = _profiled(harness, lambda: audit_tenant(harness.acme, harness.runtime()))
    assert not [one for one in operations if "COLLSCAN" in one["planSummary"]]
    by_collection: dict[str, int] = {}
    for one in operations:
        collection = one["ns"].partition(".")[2]
        by_collection[collection] = by_collection.get(collection, 0) + 1
        assert one["docsExamined"] <= one["nreturned"] + 1, one
        assert one["keysExamined"] <= 2 * one["nreturned"] + 1_100, one
    # Pages of a thousand numbers, or rows; rows are asked for by events that owe a thousand, and runs of the absent.
    # Without a run record, the event says whether the launch has succeeded.
    numbers, rows, owed = 3, 5, 6
    expected = {"board_events": numbers + rows + owed, "trigger_effects": owed + rows + 1, "runs": owed}
    assert {name: by_collection[name] for name in expected} == expected
    assert by_collection["drain_journal"] == numbers
    assert sum(by_collection.values()) < 45 + owed


@pytest.mark.promise("O03")
def test_a_repair_reads_by_index_as_well(mongo_harness: MongoHarness, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL, "outbox")
    _drained(mongo_harness, 300)
    gone = [row["_id"] for row in mongo_harness.raw("trigger_effects", sub_id="one")]
    mongo_harness.database["trigger_effects"].delete_many({"_id": {"$in": gone}})
    said = OperatorRequest(by="ann", why="gone", operation="op-1")
    operations = _profiled(mongo_harness, lambda: repair_tenant(mongo_harness.acme, mongo_harness.runtime(), said))
    assert not [one for one in operations if "COLLSCAN" in one["planSummary"]]
    assert len(mongo_harness.raw("run_audit")) == 300
    assert mongo_harness.database["trigger_effects"].count_documents({}) == 600


@pytest.mark.usefixtures("harness")
def test_each_count_that_is_printed_is_explained() -> None:
    (tenant,) = document()["tenants"]
    _, legend = run().stdout.split("What the counts mean:\n")
    meanings = dict(line.split(maxsplit=1) for line in legend.splitlines()[1:])
    assert meanings.keys() == {*tenant["numbers"], *tenant["rows"]}
    assert "never used" in meanings["void"]
    assert "is stored" in meanings["standing"]
