"""The guides to changing a task or a workflow beside an old worker, and the way back to plain Celery."""

import os
import signal
import subprocess
import sys
from collections import Counter

import pytest

from tests.acceptance.stack import ROOT
from tests.tasks.releases import examples_of, release
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T26")

DURABLE = "install(app, durable=['tasks.*'], periodic=True)\n"
OLD = """
@app.task
def welcome(user): ...

@app.task(time_limit=1)
def export(): ...

@app.task(queue="misc")
def report(): ...

@app.task
def bill(order_id):
    return order_id

@app.task(bind=True)
def checkout(self):
    self.step.run("price", lambda: 900)
    self.step.wait_for("approved")
"""
SHOP = """
@app.task(bind=True, autoretry_for=(OSError,), default_retry_delay=3, rate_limit="200/s")
def part(self, *values):
    if not self.request.retries:
        raise OSError
    note(self, values[-1])
    return values[-1]

@app.task(bind=True)
def tick(self, name):
    note(self, name)

def send(first):
    for n in range(first, first + 200, 5):
        chord([part.s(n), part.s(n + 1) | part.s(n + 2)], part.s(n + 3)).delay()
        part.apply_async((n + 4,), countdown=n % 7)

app.conf.beat_schedule = {"tick": {"task": tick.name, "schedule": 1, "args": ["entry"]}}
"""


def python(shop, *words):
    done = subprocess.run(
        [sys.executable, *words], cwd=shop.folder, env=shop.environment, capture_output=True, text=True, check=False
    )
    assert "Traceback" not in done.stderr, done.stderr
    return done.stdout


def celery(shop, *words):
    return python(shop, "-m", "celery", "-A", "tasks", *words)


def test_the_changes_of_the_guide_fail_nothing(deploy):
    shop = deploy()
    shop.use_default_limits()
    outbox, result = shop.app.outbox, shop.app.AsyncResult
    release(shop, DURABLE + OLD)
    old = shop.worker("-nold", "-Qcelery")
    calls = "export.apply_async(task_id='export', countdown=900); report.apply_async(task_id='report'); "
    calls += "checkout.apply_async(task_id='checkout'); app.outbox.schedule_task('daily', report.s(), every='1d')"
    python(shop, "-c", f"from tasks import *; {calls}")
    wait_until(lambda: outbox.task("checkout").task.state == "suspended")
    assert "that remain: 3. `celery -A APP outbox tasks cancel --all" in celery(shop, "purge", "-f")
    welcomes = [shop.app.send_task("tasks.welcome", [n], {"language": "de"}, durable=True) for n in range(20)]
    wait_until(lambda: "left for other workers" in old.log.read_text())
    release(shop, DURABLE + "".join(examples_of("release-workflow.md")))
    shop.worker("-nnew", "-Qcelery,reports")
    bills = [shop.app.send_task("tasks.bill", [n], durable=True) for n in range(20)]
    assert [one.get(90) for one in welcomes + bills] == [*(f"{n}:de" for n in range(20)), *range(20)]
    old.stop()
    assert "1 task moved" in celery(shop, "outbox", "tasks", "move", "--queue=misc", "--to=reports", "--why=test", "-y")
    outbox.signal("checkout", "approved")
    outbox.find_tasks("export").change("run", by="ada", why="test")
    ids = ["export", "report", outbox.run_schedule("daily", by="ada", why="test"), "checkout"]
    assert [result(one).get(30) for one in ids] == [[600, None], "sent", "sent", {"cents": 900, "currency": "EUR"}]
    assert "these tasks need the outbox: tasks.checkout (self.step)" in celery(shop, "outbox", "doctor")


def test_an_app_goes_back_to_plain_celery_under_load(deploy):
    shop = deploy()
    shop.use_default_limits()
    outbox = shop.app.outbox
    release(shop, DURABLE + SHOP)
    old = shop.worker("-nold")
    python(shop, "-c", "from tasks import *; app.outbox.schedule_task('own', tick.s('own'), every=1); send(0)")
    old.stop()
    python(shop, "-c", "from tasks import *; send(200)")
    release(shop, "install(app, periodic=True)\n" + SHOP)
    before = Counter(shop.notes())
    assert "`install` is still needed for unfinished or failed calls" in celery(shop, "outbox", "doctor")
    workers = [shop.worker(f"-nnew{number}") for number in range(2)]
    python(shop, "-c", "from tasks import *; send(400)")
    wait_until(lambda: set(shop.notes()) >= set(range(600)), 120)
    ran = Counter(shop.notes())
    assert {ran[number] for number in range(600)} == {1}
    assert all(ran[name] > before[name] + 2 for name in ("entry", "own"))
    outbox.unschedule_task("own")
    outbox.pause_schedule("tick", by="ada", why="test")
    release(shop, "install(app)\n" + SHOP)
    wait_until(lambda: "`install` can be removed" in celery(shop, "outbox", "doctor"), 60)
    assert not [one for one in workers if "ERROR" in one.log.read_text()]


SERVICES = """
rate = lambda document: 0.7
ask_reviewer = lambda document: None
bill = lambda document: note(app.current_task, document)
"""


def test_the_guide_releases_a_changed_workflow(deploy):
    shop = deploy()
    shop.use_default_limits()
    outbox = shop.app.outbox
    first, versioned, patched = (code for code in examples_of("release-workflow.md") if "def process" in code)
    head = "install(app, durable=['tasks.*'])\n" + SERVICES

    def send(document, tenant):
        return shop.app.send_task("tasks.process", [document], task_id=document, tenant=tenant, durable=True)

    def held():
        return {task.task_id for task in outbox.find_tasks(state="suspended") if task.held_at}

    release(shop, head + first)
    old = shop.worker("-nold")
    rejected, accepted = send("document-17", "default"), send("document-18", "acme")
    wait_until(lambda: len(list(outbox.find_tasks(state="suspended"))) == 2)
    release(shop, head + first.replace("0.9", "0.6"))
    listed = celery(shop, "outbox", "tasks", "check", "--yes", "--tenant=default")
    guide = (ROOT / "docs/how-to/release-workflow.md").read_text()
    assert "1 task checked" in listed
    assert " ".join(listed.replace("tasks.", "shop.").split()) in " ".join(guide.split())

    old.stop()
    changed = shop.worker("-nchanged")
    outbox.signal(rejected.id, "review", value=False)
    outbox.signal(accepted.id, "review", value=False)
    wait_until(lambda: held() == {rejected.id, accepted.id})
    accept = ["--tenant=acme", "--stopped", "--accept-changes", "--why=test", "--yes"]
    celery(shop, "outbox", "tasks", "run", *accept)
    assert accepted.get(30) == "billed"

    release(shop, head + versioned)
    assert "1 task checked; no problem" in celery(shop, "outbox", "tasks", "check", "--yes")
    release(shop, head + patched)
    assert "1 task checked; no problem" in celery(shop, "outbox", "tasks", "check", "--yes")
    shop.worker("-npatched")
    changed.stop()
    assert (rejected.get(90), send("document-19", "default").get(30)) == ("rejected", "billed")
    assert shop.notes() == ["document-18", "document-19"]


MOVED_STEP = """
@app.task(bind=True)
def process(self, number):
    is_new = ANSWER
    if is_new:
        self.step.run("bill first", note, self, number)
    self.step.wait_for("review")
    if not is_new:
        self.step.run("bill", note, self, number)
"""


def test_an_old_worker_leaves_patched_calls_to_the_new_one(deploy):
    shop = deploy()
    shop.use_default_limits()
    release(shop, DURABLE + MOVED_STEP.replace("ANSWER", "self.step.patched('bill first')"))
    new = shop.worker("-nnew")
    calls = [shop.app.send_task("tasks.process", [number], durable=True) for number in range(12)]
    wait_until(lambda: len(list(shop.app.outbox.find_tasks(state="suspended"))) == len(calls))
    release(shop, DURABLE + MOVED_STEP.replace("ANSWER", "False"))
    old = shop.worker("-nold")
    os.kill(new.pid, signal.SIGSTOP)  # It still counts as alive, and the old worker claims every call.
    try:
        for call in calls:
            shop.app.outbox.signal(call.id, "review")
        wait_until(lambda: all(shop.row(call)["claims"] > 1 for call in calls), 15)
    finally:
        os.kill(new.pid, signal.SIGCONT)
    old.stop()
    assert [call.get(200) for call in calls] == [None] * len(calls)
    assert sorted(shop.notes()) == list(range(12))


def test_the_guide_calls_a_group(deploy):
    shop = deploy()
    (example,) = [code for code in examples_of("steps.md") if "def quote" in code]
    release(shop, "install(app, durable=['tasks.*'])\n" + example)
    shop.worker()
    assert shop.app.send_task("tasks.quote", [["book", "pen"]], durable=True).get(30) == 15
