"""A worker frees the local variables and the arguments of a run that has ended, without the garbage collector."""

import pytest

from tests.tasks import heavy
from tests.tasks.deployment import deployment
from tests.waiting import wait_until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", params=["prefork", "threads"])
def shop(request, tmp_path_factory, mongo_server):
    folder = tmp_path_factory.mktemp("memory")
    with deployment(folder, mongo_server) as shop:
        shop.use_default_limits()
        heavy.register(shop.app)
        with (folder / "tasks.py").open("a") as module:
            module.write("from tests.tasks import heavy\nheavy.set_up_worker(app)\n")
        shop.pool = request.param
        shop.worker("-c1", f"--pool={request.param}")
        yield shop


def kept(shop):
    return shop.app.tasks["heavy.kept"].delay().get(60)


def assert_freed(shop, start, query):
    before = kept(shop)
    start()
    ended = {**query, "claims": {"$gt": 0}, "state": {"$ne": "claimed"}}
    wait_until(lambda: shop.database.trigger_effects.find_one(ended), 60, "the end of the run")
    assert kept(shop) == before


@pytest.mark.parametrize("name", heavy.TASKS)
def test_a_task_frees_its_variables_and_arguments(shop, name):
    if name == "overstays" and shop.pool == "threads":
        pytest.skip("the threads pool cannot interrupt a function")
    task = shop.app.tasks[f"heavy.{name}"]
    large = [heavy.ARGUMENT, "x" * 1_000_000]
    assert_freed(shop, lambda: task.apply_async((large,), task_id=name), {"event_id": name})


def test_a_subscriber_frees_its_variables(shop):
    assert_freed(
        shop, lambda: shop.app.outbox.publish("subscriber"), {"kind": "task", "bot_id": {"$regex": "subscriber"}}
    )


@pytest.mark.parametrize("name", heavy.BOTS)
def test_a_bot_frees_its_variables(shop, name):
    shop.app.outbox.subscribe(name, name, name)
    assert_freed(shop, lambda: shop.app.outbox.append(name, type="order"), {"sub_id": name})


@pytest.mark.parametrize("name", ["fails", "fails_in_step", "async_fails_in_step"])
def test_a_receiver_of_task_failure_sees_the_variables(shop, name):
    result = shop.app.tasks[f"heavy.{name}"].delay(None)
    wait_until(lambda: "task_postrun" in shop.notes(result))
    assert ["document"] in shop.notes(result)
