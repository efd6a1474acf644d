"""The metrics of a default queue whose subscribed work is stored under its name."""

import pytest

from outbox_core.effects.flow import left_queue
from outbox_core.operations.demand import default_queue_names
from outbox_core.operations.tasks.summary import task_metrics
from outbox_core.telemetry.task_runs import By, Series
from tests.simulation.workers.services import simulated_site

pytestmark = [pytest.mark.promise("O19"), pytest.mark.long]


def test_the_work_of_a_service_without_workers_counts_for_the_default_queue():
    with simulated_site() as site:
        site.start({"bill": {"paid"}}, "billing", "billing")
        shop = site.start({"send": {"placed"}}, "shop", "shop")
        site.run_for(30)
        site.stop(shop)
        for _ in range(3):
            site.publish("placed")
        site.run_for(3)
        store = site.outbox.store
        effects = store.database["trigger_effects"]
        assert [effect["queue"] for effect in effects.find({})] == ["shop"] * 3
        effects.update_one({}, {"$set": {"queue": left_queue("shop", "send")}})
        assert site.outbox.overview().wanted == {"": 3}
        metrics = task_metrics(store.metrics, default_queue_names(store.workers.all()))
        assert metrics.stored[Series(By.QUEUE, "")]["waiting"] == 3
