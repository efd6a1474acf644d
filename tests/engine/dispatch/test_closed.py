"""What a worker's polls read while a limit is held."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from outbox_core.engine.dispatch.peers import Peers
from outbox_core.engine.dispatch.poller import Poller
from outbox_core.engine.limits.lines import ANY_TENANT
from outbox_core.engine.store.polling import LimitReads, Polling, _poll_stages
from tests.engine.dispatch.helpers import SECOND
from tests.engine.limits.sharing import Sharing
from tests.stores.profiling import profiled

pytestmark = [pytest.mark.promise("F07"), pytest.mark.usefixtures("own_limits")]


@pytest.mark.parametrize(("key", "found"), [("#limit:api", set()), ("acme|#limit:api", {"other"})])
def test_a_poll_skips_a_held_backlog_and_finds_it_once_it_is_released(mongo_harness, key, found):
    sharing = Sharing(mongo_harness, concurrency=1, per_tenant=True)
    for name in "ab":
        sharing.put(name, 1_000)
    sharing.put("b", 1, "other")
    sharing.hold(key, hours=1)
    pool = SimpleNamespace(duties=lambda: SimpleNamespace(queues=[""]))
    poller = Poller(
        mongo_harness.store, Polling(mongo_harness.database), sharing.runtime, pool, Peers("worker"), Mock()
    )
    tenants = set()
    poller.on_waiting = lambda waiting, _: tenants.update(one.tenant_id for one in waiting)

    def poll():
        tenants.clear()
        poller._closed._searches.end()
        poller._poll(thorough=False)
        return tenants

    for name in "ab" if found else ():  # A tenant's backlog leaves the polls once claims have parked it.
        while mongo_harness.raw("trigger_effects", queue=f"#limit:{name}", tenant_id="acme"):
            assert sharing.claim(name) is None
    poll()
    commands = []
    with profiled(mongo_harness.database, commands):
        assert poll() == found
    reads = [one for one in commands if "keysExamined" in one and one["ns"].endswith("trigger_effects")]
    assert [one["keysExamined"] < 50 for one in reads] == [True]
    mongo_harness.store.limiters.release([key])
    poll()
    assert (ANY_TENANT if found else "acme") in poll()


def test_a_poll_has_the_same_size_for_any_number_of_overrides_and_closed_queues(mongo_harness):
    polling, sizes = Polling(mongo_harness.database), []
    for count in (1, 60):
        override = {"values": {"concurrency": 1}, "at": mongo_harness.now()}
        mongo_harness.database.limiters.insert_many({"_id": f"{count} {n}", "override": override} for n in range(count))
        queues = [f"#limit:{number}" for number in range(count)]
        commands = []
        with profiled(mongo_harness.database, commands):
            polled = polling.poll([""], SECOND, SECOND, limits=LimitReads(controls=True))
        assert polled.controls == mongo_harness.store.limiters.controls().version > 0
        reads = LimitReads(closed=queues, searched=queues, batches=queues)
        stages = _poll_stages([""], mongo_harness.now(), SECOND, SECOND, "", reads)
        sizes.append((max(one.get("responseLength", 0) for one in commands), len(stages)))
    assert sizes[0] == sizes[1]
