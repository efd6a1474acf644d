"""The example project on SQLite, where calls are stored after the commit."""

import pytest

from tests.django.sqlite_calls import CALLS
from tests.tasks.deployment import free_ports


def test_the_project_starts_with_one_warning_and_stores_committed_calls(shop, sqlite):
    checked = shop.manage("check", settings=f"{sqlite}; SILENCED_SYSTEM_CHECKS = []")
    assert "a crash just after the commit can lose one" in checked
    assert "identified 1 issue" in checked
    shop.manage("migrate", settings=sqlite)
    shop.shell(CALLS, settings=sqlite)
    stored = list(shop.mongo["trigger_effects"].find())
    assert len(stored) == 3
    assert "undone" not in str(stored)


def test_the_test_kit_needs_no_mongodb(shop, sqlite):
    assert "OK" in shop.manage("test", "after_commit_cases", "--noinput", settings=sqlite)
    assert shop.mongo.list_collection_names() == []


@pytest.mark.long
def test_an_outage_after_the_commit_is_logged_and_raised(shop, sqlite):
    shop.manage("migrate", settings=sqlite)
    limits = {"OUTBOX_OP_TIMEOUT": "1s", "OUTBOX_GAP_GRACE": "3s"}
    (port,) = free_ports(1)
    output = shop.shell(CALLS, settings=sqlite, OUTBOX_MONGO_URL=f"mongodb://127.0.0.1:{port}", **limits)
    assert "raised; orders: 1" in output
    assert "may be lost" in output
    assert "orders.note" in output


LOOKUPS = """
import jobs
from django.db import transaction
from outbox_core.errors import EffectNotFoundError
outbox = jobs.note.app.outbox
for rolls_back in (False, True):
    with transaction.atomic():
        result = jobs.note.delay("looked up")
        print("inside:", outbox.task(result.id).task.state, outbox.output_page(result.id).has_ended)
        transaction.set_rollback(rolls_back)
    try:
        print("after:", outbox.task(result.id).task.state, outbox.progress(result.id).state)
    except EffectNotFoundError:
        print("after: unknown")
"""


@pytest.mark.long
@pytest.mark.parametrize("database", ["sqlite", "postgresql"])
def test_a_call_is_found_in_its_block_and_not_after_a_rollback(shop, sqlite, database):
    options = {"settings": sqlite} if database == "sqlite" else {}
    shop.manage("migrate", **options)
    lines = [line for line in shop.shell(LOOKUPS, **options).splitlines() if line.startswith(("inside", "after"))]
    assert lines == ["inside: waiting False", "after: waiting waiting", "inside: waiting False", "after: unknown"]
