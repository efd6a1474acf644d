"""Generated programs keep the rules for workflows on two workers, with MongoDB and PostgreSQL."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.tasks.sql.workers import WorkerDriver, Workers
from tests.tiers import SEED
from tests.workflows.interpreter import register_with_files
from tests.workflows.oracle import violations
from tests.workflows.programs import generate, with_retry_steps

pytestmark = [pytest.mark.soak, pytest.mark.promise("T15", "T16", "T17", "T18")]

SEEDS = range(SEED + 10_000, SEED + 10_060)


def test_programs_keep_the_rules_on_workers(deploy, server):
    shop = deploy()
    shop.app.outbox.require_postgres_schema()
    register_with_files(shop.app, shop.folder)
    with (shop.folder / "tasks.py").open("a") as module:
        module.write("from tests.workflows.interpreter import register_with_files\n")
        module.write(f"register_with_files(app, {str(shop.folder)!r})\n")
    workers = Workers(shop)

    def judged(seed):
        program = with_retry_steps(generate(seed, starts_calls=seed % 3 == 0))
        return violations(program, WorkerDriver(workers, program, server.url).run(), exact=False)

    with ThreadPoolExecutor(6) as pool:
        found = dict(zip(SEEDS, pool.map(judged, SEEDS), strict=True))
    assert {seed: broken for seed, broken in found.items() if broken} == {}
