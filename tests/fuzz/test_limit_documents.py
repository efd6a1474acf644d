"""Each field of a limiter, a line, an override or a limited call is damaged in turn. Other keys' calls still run."""

import math
from datetime import UTC, datetime, timedelta

import pytest
from bson.datetime_ms import DatetimeMS
from pymongo.errors import WriteError

from outbox_core import Limit
from outbox_core.engine.limits.charges import Key
from outbox_core.engine.limits.claiming.upkeep import sweep_limits
from outbox_core.engine.store.polling import Polling
from tests.engine.limits.keyed import Keyed, by_cost, by_key

pytestmark = [pytest.mark.promise("E45", "F06"), pytest.mark.long, pytest.mark.timeout(900)]

WHOLE = Limit("damaged-whole", rate_limit="1000/s", concurrency=50)
USERS = Limit("damaged-users", rate_limit="1/h", per_key=True)
ANN = USERS.quota.limiter_key("", Key.of("ann").digest)

PAST = datetime(2001, 1, 1, tzinfo=UTC)
VALUES = (None, "$text", -1, math.nan, math.inf, [None, {"until": 1}], {"a": 1}, PAST, DatetimeMS(-(2**62)))
EXTREMES = (2**63 - 1, datetime.max.replace(tzinfo=UTC), DatetimeMS(2**62))
"""In the whole limit's document, these can be a real debt or hold."""

LIMITER = (
    *("owed", "debt", "last_cost", "rate", "burst", "granted_at", "held_until", "idle_at", "permits", "places"),
    *("tickets", "queue", "last_tenant", "minute", "starts", "permits.0.until", "permits.0.effect_id"),
)
LINE = ("of_queue", "limiter", "wake_at", "parked_at", "has_calls", "rules", "version", "idle_at")
CHARGES = ("limits", "limits.0", "limits.0.cost", "limits.1.limit", "limits.1.digest", "limit_keys", "line")
OVERRIDE = ("override", "override.values.rate_limit", "override.at", "held_until", "limit", "idle_at")

DOCUMENTS = {
    "whole limiter": ("limiters", {"_id": WHOLE.quota.key}, LIMITER, VALUES),
    "limiter": ("limiters", {"_id": ANN}, LIMITER, (*VALUES, *EXTREMES)),
    "line": ("limiters", {"limiter": ANN}, LINE, (*VALUES, *EXTREMES)),
    "override": ("limiters", {"_id": f"#operated:{ANN}"}, OVERRIDE, (*VALUES, *EXTREMES)),
    "parked call": ("trigger_effects", {"event_id": "t00001"}, CHARGES, VALUES),
    "waiting call": ("trigger_effects", {"event_id": "t00002"}, CHARGES, VALUES),
}


def prepared(harness):
    """Ann has a limiter in debt, an override, a due line with one call and a call that is not parked yet."""
    keyed = Keyed(harness, ask=[by_cost(WHOLE), by_key(USERS)])
    put(keyed, "ann", 2)
    keyed.override(ANN, concurrency=5)
    assert keyed.run("ask") + keyed.run("ask") == ["t00000"]
    assert keyed.parked() == ["t00001"]
    put(keyed, "ann")
    harness.store.lines.wake([ANN])
    harness.database["limiters"].update_one({"_id": ANN}, {"$set": {"idle_at": PAST}})
    return keyed


def put(keyed, user, count=1):
    return keyed.put("ask", count, **{WHOLE.name: 1.0, USERS.name: user})


def serves_another_key(keyed):
    store = keyed.store
    (task_id,) = put(keyed, "bob")
    Polling(keyed.harness.database).poll([""], timedelta(seconds=2), timedelta(seconds=2))
    sweep_limits(store, keyed.runtime, store.maintenance.due_queues())
    ran = keyed.run_lines("ask", 4) + keyed.run("ask", 4)
    store.limiters.add_cost(ANN, -1)
    return task_id in ran


@pytest.mark.parametrize("kind", DOCUMENTS)
def test_a_damaged_field_stops_no_other_key(mongo_harness, kind):
    database = mongo_harness.database
    keyed = prepared(mongo_harness)
    intact = {name: list(database[name].find()) for name in ("limiters", "trigger_effects")}
    collection, query, fields, values = DOCUMENTS[kind]
    stopped = []
    for field in fields:
        for value in values:
            for name, documents in intact.items():
                database[name].delete_many({})
                database[name].insert_many(documents)
            try:
                assert database[collection].update_one(query, {"$set": {field: value}}).matched_count
            except WriteError:
                continue
            try:
                if not serves_another_key(keyed):
                    stopped.append(f"{field}={value!r}")
            except Exception as error:  # noqa: BLE001 - all are reported together
                stopped.append(f"{field}={value!r}: {error!r:.200}")
    assert not stopped, "\n".join(stopped)
