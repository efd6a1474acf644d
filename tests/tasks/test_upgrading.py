"""Workers and commands while schema steps are pending."""

import logging

import pytest
from click.testing import CliRunner

from outbox_core.cli import outbox as commands
from outbox_core.operations.health.doctor import Doctor
from outbox_core.schema.steps import STEPS, MongoSchema, background_steps
from outbox_core.worker.upkeep.schema import after_step
from tests.harness.upgrading import LATEST, forget_steps, open_transaction, without_steps
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("O18")


def schema_check(outbox):
    results = dict(Doctor(outbox, "worker", lambda _: []).results())
    return results["schema"].status, "alarms" in results


@pytest.mark.quick
def test_only_the_steps_that_workers_need_are_required(named_outbox, named_database):
    with without_steps(named_database, ["polling", *LATEST]):
        assert named_outbox.blocking_schema() == ["polling"]
        assert schema_check(named_outbox) == ("error", False)
        assert CliRunner().invoke(commands, "tasks list").exit_code == 2

        named_outbox.require_schema()
        assert (named_outbox.blocking_schema(), named_outbox.pending_schema()) == ([], LATEST)
        assert schema_check(named_outbox) == ("warning", True)
        assert CliRunner().invoke(commands, "tasks list").exit_code == 0
        assert CliRunner().invoke(commands, "schema --check").exit_code == 1
        refused = CliRunner().invoke(commands, "tasks list --kind all")
        assert (refused.exit_code, "an index that is not built yet" in refused.stderr) == (2, True)

        review = after_step(named_outbox.store.part(MongoSchema), "retention", lambda: -1.0)
        assert review() > 0
    assert review() == -1
    assert logging.getLogger("outbox.schema").level == logging.NOTSET


@pytest.mark.long
def test_a_worker_is_ready_and_runs_tasks_before_it_has_built_the_remaining_indexes(deploy, tmp_path):
    shop = deploy()
    outbox = shop.app.outbox
    outbox.ensure_schema()
    forget_steps(shop.database, background_steps())
    health = {"OUTBOX_HEALTH_FILE": str(tmp_path / "health"), **shop.environment}
    with open_transaction(shop.database) as session:
        worker = shop.worker(OUTBOX_HEALTH_FILE=health["OUTBOX_HEALTH_FILE"], OUTBOX_FAILED_RETENTION="30d")
        result = shop.add.delay(1, 2)
        wait_until(lambda: shop.row(result)["state"] == "done", 20, "the task")
        wait_until(lambda: CliRunner().invoke(commands, "probe ready", env=health).exit_code == 0, 20, "readiness")
        wait_until(lambda: "waiting for an open transaction" in worker.log.read_text(), 20, "the worker's report")
        later = ["matches", "events", "following", "deliveries", "named", "history", "deadlines"]
        later += ["keys", "tags", "output", "names", "progress", "key_turns", "entities"]
        assert outbox.pending_schema() == ["causes", *LATEST, *later]
        session.abort_transaction()
    wait_until(lambda: shop.database.schema_versions.count_documents({"name": {"$exists": True}}) == len(STEPS), 30)
    assert not outbox.pending_schema()
    assert "hint" not in worker.log.read_text()
