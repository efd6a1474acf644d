"""The reads of claims, polls and the sweep do not grow with the lines, overrides and limiters of keys."""

from datetime import timedelta

import pytest

from outbox_core import Limit
from outbox_core.engine.limits.charges import Key
from outbox_core.engine.limits.claiming.upkeep import sweep_limits
from outbox_core.engine.store.polling import Polling
from tests.engine.limits.keyed import Keyed, by_key
from tests.stores.profiling import profiled

pytestmark = pytest.mark.promise("F06")

HOSTS = Limit("planned-hosts", rate_limit="1/h", per_key=True)
MORE_THAN_A_PAGE = 300


def limiter(host):
    return HOSTS.quota.limiter_key("", Key.of(host).digest)


def renamed(value, old, new):
    if isinstance(value, dict):
        return {name: renamed(one, old, new) for name, one in value.items()}
    if isinstance(value, list):
        return [renamed(one, old, new) for one in value]
    return value.replace(old, new) if isinstance(value, str) else value


def copy_full_key(database, numbers):
    """Copy the limiter, the override, the line and the parked call of the key "full" to other keys."""
    digest = Key.of("full").digest
    stored = list(database["limiters"].find({"_id": {"$regex": digest}}))
    call = database["trigger_effects"].find_one({"line": limiter("full")})
    assert len(stored) == 3
    digests = [Key.of(number).digest for number in numbers]
    database["limiters"].insert_many(renamed(one, digest, other) for one in stored for other in digests)
    database["trigger_effects"].insert_many(
        renamed(renamed(call, digest, other), call["event_id"], other) for other in digests
    )


def park_a_new_key(keyed, host):
    first, second = keyed.put("crawl", 2, **{HOSTS.name: host})
    assert keyed.run("crawl") + keyed.run("crawl") == [first]
    assert second in keyed.parked()


def examined(keyed, host):
    """Return the keys and documents that each operation examines."""
    store = keyed.store
    database = keyed.harness.database
    soon = timedelta(seconds=2)
    keyed.put("crawl", 2, **{HOSTS.name: host})
    operations = {
        "claim": lambda: keyed.run("crawl"),
        "park": lambda: keyed.run("crawl"),
        "wake": lambda: store.lines.wake([limiter(host)]),
        "read a due line": lambda: keyed.run_lines("crawl"),
        "refund": lambda: store.limiters.add_cost(limiter(host), -0.1),
        "controls": lambda: (store.limiters.controls(), store.limiters.controls_of([limiter(host)])),
        "poll": lambda: Polling(database).poll([""], soon, soon),
        "sweep": lambda: sweep_limits(store, keyed.runtime, store.maintenance.due_queues()),
    }
    counts = {}
    for name, operation in operations.items():
        commands = []
        with profiled(database, commands):
            operation()
        counts[name] = sum(one.get("keysExamined", 0) + one.get("docsExamined", 0) for one in commands)
    keyed.run_lines("crawl")
    return counts


def test_reads_do_not_grow_with_full_keys(mongo_harness):
    keyed = Keyed(mongo_harness, crawl=by_key(HOSTS))
    keyed.override(limiter("full"), concurrency=5)
    park_a_new_key(keyed, "full")
    copy_full_key(mongo_harness.database, range(MORE_THAN_A_PAGE))
    few = examined(keyed, "first")
    copy_full_key(mongo_harness.database, range(MORE_THAN_A_PAGE, 5 * MORE_THAN_A_PAGE))
    many = examined(keyed, "second")
    assert few["claim"] > 0
    assert {name: (few[name], count) for name, count in many.items() if count > 1.5 * few[name] + 10} == {}


def test_a_new_key_starts_without_reading_the_calls_of_the_full_keys(mongo_harness):
    keyed = Keyed(mongo_harness, crawl=by_key(HOSTS))
    database = mongo_harness.database
    keyed.put("crawl", 2, **{HOSTS.name: "full"})
    keyed.run("crawl")
    stored = {
        "limiters": database["limiters"].find_one({"_id": limiter("full")}),
        "trigger_effects": database["trigger_effects"].find_one({"state": "pending"}),
    }
    task_id = stored["trigger_effects"]["event_id"]
    digests = [Key.of(number).digest for number in range(10 * MORE_THAN_A_PAGE)]
    for name, one in stored.items():
        database[name].insert_many(renamed(renamed(one, Key.of("full").digest, new), task_id, new) for new in digests)
    new = keyed.put("crawl", **{HOSTS.name: max("abcdefgh", key=lambda host: Key.of(host).digest)})
    commands = []
    with profiled(database, commands):
        assert keyed.run("crawl") == new
    reads = [one["docsExamined"] for one in commands if one["op"] == "query"]
    assert sum(reads) < len(digests) / 2
