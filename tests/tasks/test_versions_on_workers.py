"""A release of a workflow and its rollback on real workers, with calls in every state."""

from collections import Counter

import pytest

from tests.tasks.canvas.shop import OPERATOR
from tests.tasks.releases import release
from tests.waiting import wait_until

pytestmark = pytest.mark.long

CODE = """
import os, time
install(app, durable=["tasks.*"])

def work(task, name, version):
    kind = task.request.id.split("-")[1]
    while name == "begin" and kind == "running" and not os.path.exists(f"free-{{version}}"):
        time.sleep(0.05)
    if name == "end" and kind == "failed" and not os.path.exists("mended"):
        raise OSError("the bank is down")
    note(task, [task.request.id, name, version, {number}])

@app.task(bind=True, {option})
def order(self):
    version = self.step.version
    self.step.run("begin", lambda: work(self, "begin", version))
    if "failed" not in self.request.id:
        self.step.wait_for("delivered")
    self.step.run("end", lambda: work(self, "end", version))
"""


def test_a_release_and_its_rollback_run_each_step_once_in_the_version_of_its_call(deploy):
    shop = deploy()
    shop.use_default_limits()
    outbox = shop.app.outbox

    def start(number, name):
        release(shop, CODE.format(number=number, option="versions=[2]" if number == 2 else ""))
        worker = shop.worker(f"-n{name}")
        wait_until(lambda: any(one.name.endswith(name) and one.topics for one in outbox.workers()))
        return worker

    def reaches(state, *ids):
        wait_until(lambda: all(outbox.task(one).task.state == state for one in ids), 60, f"{ids} are {state}")

    def send(prefix, states=("suspended", "failed", "running")):
        for state in states:
            shop.app.send_task("tasks.order", task_id=f"{prefix}-{state}", durable=True)
            reaches(state, f"{prefix}-{state}")
        return [f"{prefix}-{state}" for state in states]

    def resume(ids):
        for one in ids:
            if one.endswith("failed"):
                outbox.find_tasks(one).change("retry", **OPERATOR)
            else:
                outbox.signal(one, "delivered")

    start(1, "first")
    old = send("old")
    second = start(2, "second")
    # A call that starts after this one is claimed by a worker that has polled since the release.
    outbox.pause_tasks("tasks.other", **OPERATOR)
    new = send("new")

    (shop.folder / "mended").touch()
    (shop.folder / "free-1").touch()
    resume(old)
    reaches("succeeded", *old)

    second.kill()  # The rollback ends a running step.
    wait_until(lambda: sum(one.alive for one in outbox.workers()) == 1, 60)
    resume(new)
    later = send("later", ["suspended"])
    resume(later)
    reaches("succeeded", *later)
    assert any("has version 2 of tasks.order" in one for one in outbox.task("new-failed").reasons)
    assert sorted(one.task_id for one in outbox.find_tasks(version=2)) == sorted(new)

    (shop.folder / "free-2").touch()
    start(2, "third")
    reaches("succeeded", *new)
    versions = dict.fromkeys(old + later, 1) | dict.fromkeys(new, 2)
    expected = [(one, step, version, version) for one, version in versions.items() for step in ("begin", "end")]
    assert Counter(map(tuple, shop.notes())) == Counter(expected)
