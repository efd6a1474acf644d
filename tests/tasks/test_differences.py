"""A durable task, and every receiver of Celery's signals, sees what it sees on plain Celery."""

import json
import re
import subprocess
import sys
from collections import Counter

import pytest
from celery import Task
from celery.app.defaults import NAMESPACES

from tests.acceptance.stack import ROOT
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T03")

RUNS = 22
LISTED = {
    "properties": r".*/properties/(body_encoding|delivery_\w+|expiration|immediate|mandatory|origin|\w*repr)",
    "the mark of a stored chord": r".*/call-member/.*/chord/options/outbox_chord",
    "the task's own ignore_result": r"body/call-named/1/ignore_result",
    "the arguments after a receiver's change": r".*/call-changed/.*/kwargsrepr",
    "the outbox's frames": r"task_failure/call-reject/1/traceback",
}
"""The differences that docs/reference/tasks.md lists."""


def flattened(value, path):
    if isinstance(value, dict) and value:
        for name, item in value.items():
            yield from flattened(item, f"{path}/{name}")
    elif isinstance(value, list) and any(isinstance(item, dict) for item in value):
        for index, item in enumerate(value):
            yield from flattened(item, f"{path}/{index}")
    else:
        yield path, value


def seen(ledger):
    counts = Counter()
    values = {}
    for event, task_id, fields in map(json.loads, ledger.read_text().split("\n")[:-1]):
        counts[event, task_id] += 1
        values.update(flattened(fields, f"{event}/{task_id}/{counts[event, task_id]}"))
    return values


def test_requests_and_signals_are_those_of_plain_celery(deploy):
    shop = deploy()
    shop.use_default_limits()
    module = "tests.tasks.recorded"
    ledgers = []
    for number, system in enumerate(("plain", "durable"), 1):
        variables = {"RECORDED": system, "RECORDED_URL": f"redis://127.0.0.1:{shop.redis.port}/{number}"}
        worker = ["-m", "celery", "-A", module, "worker", "-lINFO", "-c1", "-nw@test", "--without-mingle"]
        shop.start([sys.executable, *worker], " ready.", **variables)
        subprocess.run([sys.executable, "-m", module], cwd=shop.folder, env=shop.environment | variables, check=True)
        ledgers.append(shop.folder / f"{system}.jsonl")
    for ledger in ledgers:
        wait_until(lambda ledger=ledger: ledger.read_text().count('["task_postrun"') == RUNS, 60)
    plain, durable = map(seen, ledgers)
    different = {
        path: (plain.get(path, "missing"), durable.get(path, "missing"))
        for path in sorted(plain.keys() | durable.keys())
        if plain.get(path, "missing") != durable.get(path, "missing")
    }
    unlisted = [f"{path}: {pair}" for path, pair in different.items() if not re.match("|".join(LISTED.values()), path)]
    assert not unlisted, "\n".join(unlisted)
    assert len(plain) > 2_000
    assert durable["body/call-changed/1/kwargs/added"] == "by a receiver"


def names(text):
    return set(text.split())


SETTINGS_THAT_APPLY = names("""
    task_always_eager task_annotations task_create_missing_queues task_inherit_parent_priority task_default_queue
    task_default_exchange task_default_exchange_type task_default_routing_key task_default_rate_limit
    task_default_priority task_eager_propagates task_ignore_result task_store_eager_result task_queues
    task_remote_tracebacks task_repr_maxlevels task_routes task_send_sent_event task_serializer task_soft_time_limit
    task_time_limit task_store_errors_even_if_ignored task_track_started task_allow_error_cb_on_chord_header
    worker_agent worker_autoscaler worker_soft_shutdown_timeout worker_enable_soft_shutdown_on_idle worker_concurrency
    worker_consumer worker_direct worker_disable_rate_limits worker_enable_remote_control worker_hijack_root_logger
    worker_log_color worker_log_datefmt worker_log_format worker_lost_wait worker_max_memory_per_child
    worker_max_tasks_per_child worker_pool worker_pool_putlocks worker_pool_restarts worker_pool_start_method
    worker_proc_alive_timeout worker_redirect_stdouts worker_redirect_stdouts_level worker_send_task_events
    worker_task_log_datefmt worker_task_log_format worker_timer worker_timer_precision
    result_backend result_cache_max result_compression result_exchange result_exchange_type result_expires
    result_failure_expires result_persistent result_extended result_serializer result_backend_transport_options
    result_backend_max_sleep_between_retries_ms result_backend_max_retries result_backend_base_sleep_between_retries_ms
    result_backend_always_retry
""")
OPTIONS_THAT_APPLY = names("""
    name typing default_retry_delay resultrepr_maxsize send_events store_eager_result store_errors_even_if_ignored trail
    abstract autoregister from_config request_stack
""")


def test_each_setting_and_task_option_applies_or_is_a_listed_difference():
    listed = set(re.findall(r"`(\w+)`", (ROOT / "docs/reference/tasks.md").read_text()))
    listed |= {f"task_{name}" for name in listed if name.startswith(("acks_", "reject_on", "retry_on"))}
    settings = {f"{space}_{name}" for space in ("task", "worker", "result") for name in NAMESPACES[space]}
    options = {name for name, value in vars(Task).items() if isinstance(value, str | int | tuple | None)}
    public = {name for name in settings | options if "__" not in name and not name.startswith("_")}
    assert public - listed - SETTINGS_THAT_APPLY - OPTIONS_THAT_APPLY == set()
