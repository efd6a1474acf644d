"""Real workers spread a marker over MongoDB, PostgreSQL and Redis. The commands then erase it, or say where it is."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.acceptance.processes import stopped
from tests.tasks.sql import personal_data
from tests.tasks.sql.erasing import WHO, YES
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("T25")]

ERASED, KEPT = "erased-marker", "kept-marker"


class Site:
    def __init__(self, shop, admin):
        self.shop, self.admin, self.outbox = shop, admin, shop.app.outbox
        self.backends = [shop.redis.url]
        personal_data.define(shop.app)
        self.add_code("from tests.tasks.sql import personal_data\npersonal_data.define(app)")

    def add_code(self, code):
        with (self.shop.folder / "tasks.py").open("a") as module:
            module.write(f"{code}\n")

    def call(self, name, text, **options):
        return self.shop.app.tasks[f"data.{name}"].apply_async([text], **options)

    def count(self, **query):
        return self.shop.database["trigger_effects"].count_documents(query)

    def rest(self, copied=0):
        def is_idle():
            has_begun = self.count(bot_id="data.copied", kind="task") >= copied
            return has_begun and not (
                self.outbox.relay_backlog().rows or self.count(state={"$nin": ["done", "failed"]})
            )

        wait_until(lambda: is_idle() and is_idle(), 90, "all work has ended")

    def holding(self, text=ERASED):
        return personal_data.holding(text, self.shop.database, self.admin, *self.backends)

    def erase(self, *words, code=0, with_app=False, without=""):
        program, *options = ["celery", "-A", "tasks", "outbox"] if with_app else ["outbox"]
        environment = {name: value for name, value in self.shop.environment.items() if name != without}
        argv = [Path(sys.executable).with_name(program), *options, *words, *YES, "--json"]
        ran = subprocess.run(argv, env=environment, cwd=self.shop.folder, capture_output=True, text=True, check=False)
        assert ran.returncode == code, ran.stdout + ran.stderr
        return ran.stderr if code else json.loads(ran.stdout)


@pytest.fixture
def site(deploy, admin):
    return Site(deploy(result_extended=True), admin)


@pytest.mark.parametrize("command", ["tasks", "events", "tenant"])
def test_the_marker_is_nowhere_and_other_data_stays(site, command):
    site.shop.worker()
    site.call("start", KEPT, tenant="other" if command == "tenant" else "acme")
    site.rest(copied=1)
    if command == "tasks":
        outer = site.call("outer", ERASED[::-1], tenant="acme")
    else:
        site.outbox.publish("joined", {"text": ERASED}, tenant="acme", event_id="joined")
    site.rest(copied=2)
    assert site.outbox.find_tasks(name="data.echo", search=ERASED).change("again", **WHO).settled
    site.rest()
    redis = site.shop.redis.url
    assert site.holding().keys() >= {"trigger_effects", "chunks", "chords", "board_events", "outbox.receipts", redis}
    kept = site.holding(KEPT)
    if command == "tenant":
        site.outbox.pause_tenant("acme", **WHO)
        report = site.erase("erase-tenant", "acme")
        assert site.count(tenant_id="acme") == 0
    else:
        selection = ["--with-calls", outer.get(10)] if command == "tasks" else ["joined"]
        report = site.erase(command, "erase", *selection, with_app=command == "tasks")
        assert list(report["remains"]["tasks"]) == ([f"acme|#task|{outer.id}"] if command == "tasks" else [])
        assert (site.count(bot_id="outbox.forget_results") == 0) == (command == "tasks")
        (published,) = report["remains"]["events"]
        assert not report["complete"]
        report = site.erase("events", "erase", published.removeprefix("acme|"))
    assert (site.holding(), report["complete"]) == ({}, True)
    site.rest()
    assert site.holding() == {}
    after = site.holding(KEPT)
    assert all(after[name] == kept[name] for name in ("chunks", "chords", "board_events", redis))


def test_each_service_forgets_its_own_results_even_after_redis_was_silent(site):
    shop = site.shop
    site.backends.append(f"{shop.redis.url.rpartition('/')[0]}/5")
    billing = {"task_default_queue": "billing", "result_backend": site.backends[1]}
    site.add_code(f"import os\nif 'BILLING' in os.environ: app.conf.update({billing})")
    shop.worker("-n", "shop")
    shop.worker("-n", "billing", BILLING="1")
    ids = {site.call("echo", ERASED, queue=queue).id for queue in ("celery", "billing")}
    site.rest()
    assert site.holding().keys() == {"trigger_effects", *site.backends}
    with stopped(shop.redis.pid):
        report = site.erase("tasks", "erase", *ids, with_app=True)
        assert (report["changed"], report["complete"], report["remains"]["results"].keys()) == (2, False, ids)
    site.rest()
    assert site.holding() == {}
    assert site.erase("tasks", "erase", "--search", ERASED)["complete"]


def test_an_erasure_without_the_workers_postgres_is_refused(site):
    site.shop.worker()
    site.outbox.publish("copied", {"text": ERASED}, event_id="copied")
    site.rest(copied=1)
    commands = [("tasks", "erase", "--search", ERASED), ("events", "erase", "copied"), ("erase-tenant", "default")]
    before = site.holding()
    for words in commands:
        assert "--without-postgres" in site.erase(*words, code=2, without="OUTBOX_POSTGRES_URL")
    assert site.holding() == before
    for words in commands:
        report = site.erase(*words, "--without-postgres", without="OUTBOX_POSTGRES_URL")
        assert not report["complete"]
        assert "uses the PostgreSQL schema" in report["remains"]["notes"][0]
    assert site.holding() == {}
