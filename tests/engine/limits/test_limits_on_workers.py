"""Shared limits on four real workers, judged by the tasks' own ledger and by counts of commands."""

import os
import signal
import threading
import time
from collections import Counter
from datetime import timedelta
from itertools import accumulate

import psutil
import pytest

from benchmarks.measuring import commands
from outbox_core.engine.store.audit import MongoAuditLog
from tests.tasks.limited import BURST, CONCURRENCY, RATE, QuotaApi, ledger, prepared
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.promise("F06", "F07")]

WHO = {"by": "ann", "why": "a test"}
LAYOUTS = {"one queue": ("celery",) * 4, "a queue for each task": ("qa", "qa", "qb", "qc")}


def start(shop, queues=LAYOUTS["one queue"], processes=4):
    options = (f"-c{processes}", "-lWARNING", "--without-gossip")
    argvs = [(f"-nw{number}", f"-Q{queue}", *options) for number, queue in enumerate(queues)]
    workers = [shop.celery("worker", "--without-mingle", *argv, ready="") for argv in argvs]
    wait_until(lambda: sum(bool(one.topics) for one in shop.app.outbox.store.workers.all()) == len(queues), 120)
    return workers


def send(shop, name, count, *args, **options):
    with shop.app.outbox.batch():
        return [shop.app.tasks[name].apply_async(args, **options) for _ in range(count)]


def flood(shop, prefix, queues, count, *args):
    """The first task has the limit to itself before the others are called."""
    for letter in "abc":
        send(shop, f"{prefix}_{letter}", count, *args, queue=f"q{letter}" if "qa" in queues else "celery")
        wait_until(lambda: ledger(shop, "start"))


def excess(times, rate):
    """Return the most by which the starts in any window exceed the rate's share of it."""
    ahead = [count - rate * (at - times[0]) for count, at in enumerate(times)]
    return 1 + max(one - least for one, least in zip(ahead, accumulate(ahead, min), strict=True))


def least_share(starts):
    counts = Counter(one["name"] for one in starts)
    return min(counts.values()) / len(starts) if len(counts) == 3 else 0


@pytest.mark.parametrize("queues", LAYOUTS.values(), ids=LAYOUTS)
def test_a_shared_rate_is_kept_used_and_divided(deploy, queues, record_property):
    shop = prepared(deploy())
    start(shop, queues)
    flood(shop, "paced", queues, 400)
    wait_until(lambda: len(ledger(shop, "start")) > 300, 90)
    starts = ledger(shop, "start")
    times = [one["at"] for one in starts]
    steady = starts[60:]
    used = (len(steady) - 1) / (steady[-1]["at"] - steady[0]["at"]) / RATE
    record_property("figures", (excess(times, RATE), used, least_share(steady)))
    assert BURST / 2 < excess(times, RATE) <= BURST + RATE / 4
    assert used >= 0.9
    assert least_share(steady) >= 0.2


@pytest.mark.parametrize("queues", LAYOUTS.values(), ids=LAYOUTS)
def test_a_shared_concurrency_is_kept_used_and_divided(deploy, queues, record_property):
    shop = prepared(deploy())
    start(shop, queues)
    flood(shop, "narrow", queues, 200, 1)
    wait_until(lambda: len(ledger(shop, "start")) > 100, 90)
    peak = max(accumulate(1 if one["what"] == "start" else -1 for one in ledger(shop)))
    steady = ledger(shop, "start")[4 * CONCURRENCY :]
    gaps = [later["at"] - one["at"] for one, later in zip(steady, steady[CONCURRENCY:], strict=False)]
    record_property("figures", (peak, len(gaps) / sum(gaps), least_share(steady)))
    assert peak == CONCURRENCY
    assert len(gaps) / sum(gaps) >= 0.9
    assert least_share(steady) >= 0.2


def test_a_customer_that_floods_an_api_and_a_killed_worker_delay_no_other_customer(deploy, record_property):
    shop = prepared(deploy())
    workers = start(shop)
    with QuotaApi(quota=15, window_s=5) as api:
        threading.Thread(target=api.serve_forever, daemon=True).start()
        flooding = [one for letter in "abc" for one in send(shop, f"api_{letter}", 25, 0.1, api.url, tenant="flood")]
        called = {}
        for number in range(30):
            if number == 10:
                running = kill_while_running(shop, workers)
            task = shop.app.tasks[f"api_{'abc'[number % 3]}"]
            called[task.apply_async((0, api.url), tenant=f"quiet-{number % 5}").id] = time.time()
            time.sleep(0.5)
        wait_until(lambda: len({one["id"] for one in ledger(shop, "end")}) == len(flooding) + len(called), 180)
        api.shutdown()
    assert set(api.accepted["flood"]) == {one.id for one in flooding}
    assert set(api.refused) == {"flood"}
    assert len(api.refused["flood"]) <= 2 * len(flooding) / api.quota + 2, "only calls that had started were refused"
    delays = [one["at"] - called[one["id"]] for one in ledger(shop, "start") if one["id"] in called]
    record_property("figures", (max(delays), sorted(delays)[len(delays) // 2], len(api.refused["flood"])))
    assert max(delays) < 2, "the share of the killed worker waits for one poll"
    assert len(ledger(shop, "start", id=running)) > 1
    send(shop, "api_a", 2, 3, tenant="flood")
    wait_until(lambda: shop.app.outbox.limit("customers", "flood").running == 2, what="no permit has leaked")


def kill_while_running(shop, workers):
    """Kill a worker while it runs a call of the flooding customer, and return that call's id."""
    seen = len(ledger(shop, "start", tenant="flood"))
    wait_until(lambda: len(ledger(shop, "start", tenant="flood")) > seen)
    running = ledger(shop, "start", tenant="flood")[-1]
    (main,) = (psutil.Process(worker.pid) for worker in workers if worker.pid == running["worker"])
    for process in (main, *main.children()):
        os.kill(process.pid, signal.SIGKILL)
    return running["id"]


def test_an_operators_changes_apply_within_two_seconds(deploy):
    shop = prepared(deploy())
    outbox = shop.app.outbox
    start(shop)
    send(shop, "paced_a", 2_000)
    wait_until(lambda: len(ledger(shop, "start")) > BURST)

    def starts_after(change):
        """Count the starts in the third to the fifth second."""
        change()
        changed_at = time.time()
        time.sleep(5)
        times = [one["at"] - changed_at for one in ledger(shop, "start")]
        return sum(2 <= at < 5 for at in times), min((at for at in times if at > 0), default=None)

    assert starts_after(lambda: outbox.hold_limit("paced", "1h", **WHO))[0] == 0
    assert starts_after(lambda: outbox.release_limit("paced", **WHO))[1] < 2
    assert starts_after(lambda: outbox.set_limit("paced", rate_limit="1/h", burst=1, **WHO))[0] == 0
    replies = []
    count, first = starts_after(
        lambda: replies.extend(shop.app.control.rate_limit("paced_b", "2/s", reply=True, limit=4, timeout=9))
    )
    assert (5 <= count <= 7, first < 2) == (True, True)
    assert [list(reply.values())[0].keys() for reply in replies] == [{"ok"}] * 4  # noqa: RUF015 - one item
    assert starts_after(lambda: outbox.reset_limit("paced", **WHO))[0] >= 0.9 * 3 * RATE
    codes = [one.code for one in outbox.tenant("default").part(MongoAuditLog).rows(subject="paced")]
    assert codes == ["limit:reset", "limit:set", "limit:set", "limit:released", "limit:held"]
    (reply,) = shop.app.control.rate_limit("free", "fast", reply=True, limit=1, timeout=9)
    assert "is not a rate above 0" in str(reply)


def costs(shop):
    """Return the commands of ten idle seconds, and of 100 tasks without a limit in another ten."""
    time.sleep(3)
    counts = [commands(shop.database).total()]
    time.sleep(10)
    counts.append(commands(shop.database).total())
    done = len(ledger(shop, "end", name="free"))
    for number in range(100):
        shop.free.apply_async(tenant=f"t{number}")
        time.sleep(0.1)
    wait_until(lambda: len(ledger(shop, "end", name="free")) == done + 100)
    return counts[1] - counts[0], commands(shop.database).total() - counts[1]


def copy_calls(shop, result, count, tenants):
    """Store copies of a call on the server, which is much quicker than sending them."""
    tenant = {"$concat": ["t", {"$toString": {"$mod": ["$n", tenants]}}]}
    task_id = {"$concat": ["$event_id", "-", {"$toString": "$n"}]}
    pipeline = [
        {"$match": {"event_id": result.id}},
        {"$set": {"n": {"$range": [0, count]}}},
        {"$unwind": "$n"},
        {"$set": {"_id": {"$concat": [tenant, "|#task|", task_id]}, "tenant_id": tenant, "event_id": task_id}},
        {"$unset": "n"},
        {"$merge": "trigger_effects"},
    ]
    shop.database["trigger_effects"].aggregate(pipeline)


@pytest.mark.parametrize("held", ["the limit", "2,000 tenants"])
def test_held_calls_at_most_double_the_commands_of_other_work_and_of_idle_workers(deploy, held, record_property):
    shop = prepared(deploy())
    outbox = shop.app.outbox
    start(shop, processes=2)
    without = costs(shop)
    prefix, calls = ("paced", 100_000) if held == "the limit" else ("api", 20_000)
    keys = ["#limit:paced"] if prefix == "paced" else [f"t{number}|#limit:customers" for number in range(2_000)]
    for key in keys:
        outbox.tenant("t0").effects.hold_limiter(key, timedelta(hours=1), "a test")
    for letter in "abc":
        copy_calls(shop, shop.app.tasks[f"{prefix}_{letter}"].apply_async(tenant="t0"), calls // 3 + 1, 2_000)
    time.sleep(5)
    behind = costs(shop)
    record_property("figures", (without, behind))
    assert {one["name"] for one in ledger(shop)} == {"free"}
    assert (behind[0] <= 2 * without[0], behind[1] <= 2 * without[1]) == (True, True), (without, behind)
    if prefix == "api":
        shop.api_a.apply_async(tenant="new", countdown=2)
        outbox.release_limit("customers", "t7", **WHO)
        expected = {"t7": 12, "new": 1}
        wait_until(lambda: Counter(o["tenant"] for o in ledger(shop, "end") if o["name"] != "free") == expected, 10)
