"""What real workers tell: spans from each process of a pool, and log lines that say what they are about."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

import pytest

from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.acceptance.collector import collecting
from tests.acceptance.stack import children
from tests.waiting import patiently, wait_until

if TYPE_CHECKING:
    from outbox_core.dev import Process
    from tests.acceptance.stack import Stack

pytestmark = pytest.mark.long

BOTS = "tests.acceptance.telling_bots"
EACH = 6


def lines_of(process: Process) -> list[str]:
    return process.log.read_text("utf-8").splitlines()


def objects_of(process: Process) -> list[dict[str, Any]]:
    """The log lines, each of which must be one JSON object; Celery prints its banner, and that it shuts down."""
    lines = [line for line in lines_of(process) if not re.match(r"worker: \w+ shutdown|beat ", line)]
    first = next(index for index, line in enumerate(lines) if line.startswith("{"))
    return [json.loads(line) for line in lines[first:] if line]


def append_in_trace(stack: Stack, tenant: str, event_id: str, trace_id: str) -> None:
    context = {"traceparent": f"00-{trace_id}-b7ad6b7169203331-01"}
    patiently(lambda: stack.outbox.append(tenant, type="order", event_id=event_id, trace=context))


@pytest.mark.soak_variants
@pytest.mark.promise("O05")
@pytest.mark.scenario(23)
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_each_event_runs_in_its_own_trace_and_every_process_of_a_pool_exports(pool: str, stack: Stack) -> None:
    stack.subscribe("acme", "tell-it")
    stack.subscribe("apex", "tell-it")
    wanted = {
        f"{tenant}-{number}": f"{1 + number:031x}{index}"
        for number in range(EACH)
        for index, tenant in enumerate(("acme", "apex"))
    }
    with collecting() as collector:
        worker = stack.worker(
            pool=pool,
            OUTBOX_BOTS=BOTS,
            OUTBOX_TRACES="env",
            OTEL_EXPORTER_OTLP_ENDPOINT=collector.url,
            OTEL_SERVICE_NAME="shop",
        )
        stack.beat()
        for event_id, trace_id in wanted.items():
            append_in_trace(stack, event_id.partition("-")[0], event_id, trace_id)
        wait_until(lambda: all(stack.all_done(tenant, EACH) for tenant in ("acme", "apex")), 30, "the rows are done")
        processes = set(children(worker))
        worker.stop()
        runs = {span.attributes["messaging.message.id"]: span for span in collector.spans("outbox run tell-it")}
        assert {event_id: span.trace_id for event_id, span in runs.items()} == wanted
        matches = {span.attributes["messaging.message.id"]: span for span in collector.spans("outbox match")}
        for event_id, span in runs.items():
            assert span.parent_id == matches[event_id].span_id
            assert matches[event_id].parent_id == "b7ad6b7169203331"
            assert span.resource["service.name"] == "shop"
        inside = {span.parent_id: span for span in collector.spans("in the bot")}
        assert set(inside) == {span.span_id for span in runs.values()}
        if pool == "prefork":
            assert {span.attributes["pid"] for span in inside.values()} <= processes
        assert {link for span in collector.spans("outbox drain") for link in span.links} == set(wanted.values())


@pytest.mark.soak_variants
@pytest.mark.promise("O04")
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_every_json_line_is_one_object_and_a_bots_own_lines_carry_its_effect_and_no_other(
    pool: str, stack: Stack
) -> None:
    stack.subscribe("acme", "tell-it")
    worker = stack.worker(pool=pool, OUTBOX_BOTS=BOTS, OUTBOX_LOG_FORMAT="json")
    beat = stack.beat(OUTBOX_LOG_FORMAT="json")
    ids = stack.append("acme", EACH)
    wait_until(lambda: stack.all_done("acme", EACH), 30, "the rows are done")
    worker.stop()
    beat.stop()
    told = objects_of(worker)
    assert all({"timestamp", "level", "logger", "event"} <= set(line) for line in [*told, *objects_of(beat)])
    claims = {
        row["_id"]: row["claim_id"]
        for row in stack.outbox.tenant("acme").part(MongoAdministeredEffects).list(limit=100)
    }
    for said in ("logged for {}", "printed for {}"):
        found = {line["event"]: line for line in told}
        for event_id in ids:
            line = found[said.format(event_id)]
            effect_id = f"acme|{event_id}|rule"
            assert (line["tenant"], line["effect_id"], line["bot"]) == ("acme", effect_id, "tell-it")
            assert line["claim_id"] == claims[effect_id]
    structured = {line["order"]: line["effect_id"] for line in told if line["event"] == "structured"}
    assert structured == {event_id: f"acme|{event_id}|rule" for event_id in ids}
    # Celery's own lines come before, between and after the runs, and are about no row.
    own = [line for line in told if line["logger"].startswith("celery.") and "printed for" not in line["event"]]
    assert sum(line["event"].endswith("] received") for line in own) == EACH
    assert all("effect_id" not in line and "claim_id" not in line for line in own)


@pytest.mark.promise("O04")
def test_plain_logs_keep_celerys_format_and_console_logs_add_context(stack: Stack) -> None:
    stack.subscribe("acme", "tell-it")
    stack.subscribe("apex", "tell-it")
    for tenant, log_format in (("acme", "plain"), ("apex", "console")):
        worker = stack.worker(processes=1, OUTBOX_BOTS=BOTS, OUTBOX_LOG_FORMAT=log_format)
        beat = stack.beat()
        (event_id,) = stack.append(tenant)
        wait_until(lambda tenant=tenant: stack.all_done(tenant, 1), 30, "the row is done")
        worker.stop()
        beat.stop()
        (line,) = [line for line in lines_of(worker) if f"logged for {event_id}" in line]
        if log_format == "plain":
            assert re.fullmatch(rf"\[[-\d :,]+: WARNING/[\w-]+\] logged for {event_id}", line)
        else:
            assert f"effect_id={tenant}|{event_id}|rule" in line
