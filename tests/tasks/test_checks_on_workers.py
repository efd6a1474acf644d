"""Real workers refuse to start with a wrong definition under `strict`, and otherwise report failed checks."""

import json
import subprocess
import sys

import pytest

from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T29")

APP = """
from celery import Celery
from outbox_core import install

app = Celery("tasks", broker={broker!r})
outbox = install(app, durable=["shop.*", *{patterns}], strict={strict})

@app.task(name="shop.work", {options})
def work():
    work.apply_async(coutdown=3600, countdown=3600)
"""


def write_app(site, options, *, strict=False, patterns=()):
    text = APP.format(broker=site.redis.url, strict=strict, options=options, patterns=list(patterns))
    (site.folder / "tasks.py").write_text(text)


def celery(site, *words, **variables):
    command = [sys.executable, "-m", "celery", "-A", "tasks", *words]
    environment = site.environment | variables
    return subprocess.run(
        command, cwd=site.folder, env=environment, capture_output=True, text=True, check=False, timeout=60
    )


def doctors_findings(site):
    checks = json.loads(celery(site, "outbox", "doctor", "--json").stdout)["checks"]
    return {one["check"]: one for one in checks}


@pytest.mark.quick
def test_a_worker_reports_failed_checks_to_operators(deploy):
    site = deploy()
    write_app(site, "concurency=1")
    worker = site.worker()
    site.app.send_task("shop.work", task_id="the-example", durable=True)
    outbox = site.app.outbox
    wait_until(lambda: len(outbox.overview().conditions) == 2, 40)
    alarms = {one.subject: one.text for one in outbox.overview().conditions}
    assert alarms.keys() == {"unknown-option:shop.work", "unknown-call-option:shop.work"}
    assert "the-example" in alarms["unknown-call-option:shop.work"]
    wait_until(lambda: outbox.overview().counts.get(("failed_checks", "unknown-call-option")) == 1)
    assert "OutboxWarning" in worker.log.read_text()
    findings = doctors_findings(site)
    assert "did you mean concurrency?" in findings["checks"]["text"]
    assert "unknown-call-option:shop.work" in findings["alarms"]["text"]
    assert (findings["checks"]["status"], findings["alarms"]["status"]) == ("warning", "warning")


def test_doctor_treats_the_checks_that_workers_report_as_errors_with_strict(deploy):
    site = deploy()
    write_app(site, "concurency=1")
    site.worker()
    wait_until(lambda: site.app.outbox.overview().conditions, 40)
    write_app(site, "", strict=True)
    assert doctors_findings(site)["alarms"]["status"] == "error"


@pytest.mark.parametrize("words", [("worker",), ("outbox", "doctor")])
def test_a_wrong_definition_stops_a_strict_program_with_one_error(deploy, words):
    site = deploy()
    write_app(site, "concurency=1", strict=True)
    done = celery(site, *words)
    assert done.returncode
    assert (done.stdout + done.stderr).count("[unknown-option:shop.work]") == 1


def test_unrenewed_runs_continue_fires_in_a_pool_that_cannot_end_a_run(deploy):
    site = deploy()
    write_app(site, "concurrency=1")
    done = celery(site, "worker", "-Pthreads", OUTBOX_END_UNRENEWED_RUNS="on")
    assert done.returncode
    assert "[unrenewed-runs-continue:shop.work]" in done.stderr


@pytest.mark.parametrize(
    ("pool", "options"), [("prefork", "concurrency=1"), ("threads", ""), ("threads", "concurrency=1, queue='other'")]
)
def test_unrenewed_runs_continue_passes_if_the_pool_can_end_a_run_or_need_not(deploy, pool, options):
    site = deploy()
    write_app(site, options)
    assert "OutboxWarning" not in site.worker("-P", pool, OUTBOX_END_UNRENEWED_RUNS="on").log.read_text()


def test_pattern_matches_no_task_fires_in_doctor(deploy):
    site = deploy()
    site.app.outbox.ensure_schema()
    write_app(site, "", patterns=["moved.*"])
    assert "durable= has 'moved.*'" in doctors_findings(site)["checks"]["text"]


def test_pattern_matches_no_task_passes_for_the_tasks_of_another_service(deploy):
    site = deploy()
    write_app(site, "")
    (site.folder / "tasks.py").write_text((site.folder / "tasks.py").read_text().replace("shop.", "billing."))
    with (site.folder / "tasks.py").open("a") as module:
        module.write("app.conf.task_default_queue = 'billing'\n")
    site.worker()
    wait_until(site.app.outbox.workers)
    write_app(site, "", patterns=["billing.*"])
    assert "checks" not in doctors_findings(site)
