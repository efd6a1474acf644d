"""A backfill beside live events, on real dispatchers and a virtual clock."""

from dataclasses import replace

import pytest

from outbox_core.engine.model.operator_request import operator_request
from outbox_core.operations.backfill.running import Backfill, event_range
from tests.simulation.workers.simulation import simulated

pytestmark = [pytest.mark.promise("E68"), pytest.mark.long]


def start_backfill(simulation, task, events_per_tenant):
    outbox = simulation.outbox
    for tenant in range(50):
        outbox.append_many(tenant, [{"type": "job"}] * events_per_tenant)
        outbox.subscribe(tenant, "index", task, args_var="event")
    outbox.backfill("index", since="1h", by="ann", why="test")
    simulation.start_workers(1)


@pytest.mark.parametrize("options", [{}, {"ordering_key": lambda event: event["type"]}, {"concurrency": 2}])
def test_a_live_event_does_not_wait_for_a_turn_of_every_tenant(options):
    with simulated() as simulation:
        scheduler = simulation.scheduler
        outbox = simulation.outbox
        started = []

        @simulation.app.task(name="index", shared=False, **options)
        def index(event):
            started.append(event)
            scheduler.sleep(0.5)

        start_backfill(simulation, index, events_per_tenant=3)
        scheduler.run_for(3)
        assert started
        for tenant in (0, 25, 49):
            outbox.append(tenant, type="job", subject=f"live-{tenant}")
            scheduler.run_for(5)
            assert f"live-{tenant}" in [event["subject"] for event in started]
        assert len(started) < 150


def test_the_launches_of_a_bot_that_the_backfill_did_not_know_do_not_wait_for_polls():
    with simulated() as simulation:
        outbox = simulation.outbox
        outbox.append_many("acme", [{"type": "job"}] * 40)
        outbox.subscribe("acme", "new", "notify")
        simulation.start_workers(2)
        wanted = event_range("1h", None, None, outbox.store.maintenance.now())
        request = operator_request("ann", "test", "operation")
        list(Backfill(outbox.store, replace(outbox.runtime, bots={}), "new", wanted, request).run_tenant("acme"))
        simulation.scheduler.run_for(6)
        assert len(simulation.application.runs) == 40


def test_the_tenants_that_join_a_backfill_do_not_start_before_a_live_event():
    with simulated() as simulation:
        scheduler = simulation.scheduler
        outbox = simulation.outbox
        subjects = []

        @simulation.app.task(name="index", shared=False, ordering_key=lambda event: event["subject"])
        def index(event):
            subjects.append(event["subject"])
            scheduler.sleep(0.15)

        for tenant in range(20):
            count = 60 if tenant == 0 else 12
            outbox.append_many(tenant, [{"type": "job", "subject": f"key-{number}"} for number in range(count)])
            outbox.subscribe(tenant, "index", index, args_var="event")
        simulation.start_workers(1)
        scheduler.run_for(2)
        for tenant in range(20):
            outbox.backfill("index", tenant=tenant, since="1h", by="ann", why="test")
            scheduler.run_for(0.1)
            if tenant == 8:
                outbox.append(0, type="job", subject="live")
        assert "live" in subjects


def test_a_tenant_outside_a_backfill_does_not_wait_for_a_round_of_a_shared_limit():
    with simulated() as simulation:
        scheduler = simulation.scheduler
        outbox = simulation.outbox
        subjects = []

        @simulation.app.task(name="index", shared=False, concurrency=8)
        def index(event):
            subjects.append(event["subject"])
            scheduler.sleep(0.5)

        start_backfill(simulation, index, events_per_tenant=6)
        scheduler.run_for(10)
        for tenant in ("first", "second", "third", "fourth"):
            outbox.subscribe(tenant, "index", index, args_var="event")
            outbox.append(tenant, type="job", subject=tenant)
            scheduler.run_for(3)
            assert tenant in subjects
