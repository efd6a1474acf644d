"""Entities in Chromium: their rows, their turns, and the lists of other tasks beside many of them."""

# ruff: noqa: F811 - the fixtures are imported

from datetime import timedelta

import pytest
from playwright.sync_api import expect

from outbox_core.common.ids import task_key
from tests.flower.browsing import row
from tests.flower.documents import Documents
from tests.flower.kit_browser import documents, look_on_both, page, pytestmark  # noqa: F401 - pytest uses them
from tests.stores.profiling import profiled

ENTITIES = 100_000


def cart(step):
    while True:
        step.set_progress("2 items")
        signal = step.receive("next", ["add", "remove"])
        step.run("apply", str, signal.value)


def test_a_row_shows_its_wait_beside_its_progress_and_a_turn_names_its_signal(page, documents):
    documents.start(cart)
    for name in ("add", "add", "remove", "add", "remove"):
        documents.outbox.signal("one", name, 1)
        documents.kit.drain_and_run_all()
    for path, table in (("tasks", "Tasks"), ("workflows", "Workflows")):
        page.goto(f"/outbox/{path}")
        expect(row(page, table, "docs.process")).to_contain_text("2 items")
        expect(row(page, table, "docs.process")).to_contain_text("waits for a signal in the step 'next'")
        look_on_both(page, f"entity-{path}")
    page.goto("/outbox/task?id=one")
    expect(row(page, "Workflow", "Turn 2")).to_contain_text("next (signal 'add'), apply")
    expect(row(page, "Workflow", "Turn 3")).to_contain_text("next (signal 'remove'), apply")
    look_on_both(page, "entity-turns")


class TestBesideManyEntities:
    @pytest.fixture
    def documents(self, app):
        """MongoDB's profiler tells how much a page reads."""
        return Documents(app, None)

    def test_the_lists_of_other_states_read_no_entity(self, page, documents, mongo_harness):
        documents.release(cart)
        documents.process.apply_async(task_id="one")
        documents.outbox.run_slice("default")
        (entity,) = mongo_harness.raw("trigger_effects", waits_for="receive:next")
        mongo_harness.database["trigger_effects"].insert_many(
            {
                **entity,
                "_id": task_key("default", f"cart-{number}"),
                "event_id": f"cart-{number}",
                "updated_at": entity["updated_at"] - timedelta(minutes=1, milliseconds=number),
            }
            for number in range(ENTITIES)
        )
        commands = []
        with profiled(mongo_harness.database, commands):
            for state in ("waiting", "scheduled", "retrying"):
                for terms in ("", "&name=docs.process", "&tenant=default", "&queue=celery", "&search=17", "&since=1d"):
                    assert page.goto(f"/outbox/tasks?state={state}{terms}").ok
                    expect(page.get_by_text(f"No {state} tasks")).to_be_visible()
                assert page.goto(f"/outbox/workflows?state={state}").ok
                expect(page.get_by_text("There are none.")).to_be_visible()
                assert page.goto(f"/outbox/action?do=cancel-tasks&state={state}").ok
        assert max(command.get("docsExamined", 0) for command in commands) < ENTITIES / 50
        page.goto("/outbox/tasks?state=waiting")
        look_on_both(page, "waiting-beside-entities")
