"""`celery inspect` shows the stored calls that wait for their time."""

import pytest

from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("T03")]


def nap(self):
    self.step.sleep("rest", "1h")


def test_both_commands_show_a_sleeping_workflow_and_a_call_behind_an_ordering_key(deploy):
    shop = deploy()
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(f"from {__name__} import nap\napp.task(nap, name='nap', bind=True)\n")
    shop.worker("-n", "main@test")
    sleeping = shop.app.task(nap, name="nap", bind=True, shared=False).delay()
    ordered = [shop.now.apply_async(countdown=3_600, ordering_key="one") for _ in range(2)]
    task_ids = {result.id for result in (sleeping, *ordered)}
    inspect = shop.app.control.inspect(["main@test"], timeout=30)
    wait_until(lambda: {one["request"]["id"] for one in inspect.scheduled()["main@test"]} == task_ids)
    wait_until(lambda: inspect.query_task(*task_ids)["main@test"].keys() == task_ids)
