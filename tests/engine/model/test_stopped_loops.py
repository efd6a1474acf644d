"""Which calls a termination by tag has stored as revoked."""

import pytest

from outbox_core.engine.model.stopped_loops import LOOP_STOP, loop_key


@pytest.mark.parametrize(
    ("name", "user", "is_late", "runs"),
    [("sync", 42, False, 1), ("another", 42, False, 2), ("sync", 7, False, 2), ("sync", 42, True, 2)],
)
@pytest.mark.parametrize("entries", [["user=42"], ["plan=pro", "user=42"]], ids=["one tag", "all tags"])
def test_only_the_next_calls_of_that_task_and_tag_are_stopped(app, kit, name, user, is_late, runs, entries):
    pages = []

    @app.task(name="sync")
    def sync(page):
        pages.append(page)
        if page == 0:
            sync.delay(1)

    app.outbox.store.maintenance.remember_revoked([loop_key("default", name, entries)])
    kit.advance(2 * LOOP_STOP if is_late else LOOP_STOP / 2)
    sync.apply_async((0,), tags={"user": user, "plan": "pro"})
    kit.drain_and_run_all()
    assert len(pages) == runs
