"""A replacement that already has an id continues the call, and its own id leads to that call."""

import pytest
from celery import Celery, chord, group
from celery.backends.cache import DummyClient

from outbox_core import InvalidInputError
from outbox_core.dev import EmbeddedRedis
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.harness.apps import installed
from tests.tasks.deployment import published
from tests.tasks.flows import Flows

SETTINGS = Settings(mongo_url="mongodb://127.0.0.1:1", hints=False)
BACKENDS = pytest.mark.parametrize("shop", ["outbox", "cache+memory://"], indirect=True)


@pytest.fixture
def redis_url(tmp_path):
    with EmbeddedRedis(tmp_path) as redis:
        yield redis.url


@pytest.fixture
def shop(request):
    backend = getattr(request, "param", "outbox")
    if backend == "redis":
        backend = request.getfixturevalue("redis_url")
    app = Celery("shop", broker="memory://", backend=backend, set_as_current=False)
    DummyClient().cache.clear()
    with installed(app, SETTINGS, durable=["value", "total", "become", "flow*"]), OutboxTest(app=app) as kit:
        published(app)
        flows = Flows(app)
        flows.kit = kit
        flows.task = lambda function, **options: flows._task(f"flow_{function.__name__}", function, **options)
        yield flows


def frozen(signature):
    signature.freeze()
    return signature


def named(signature):
    return signature.set(task_id="own")


REPLACEMENTS = {
    "named": lambda shop: named(shop.value.si([1, 2])),
    "frozen": lambda shop: frozen(shop.value.si([1, 2])),
    "chain": lambda shop: frozen(shop.value.si(0) | shop.value.si([1, 2])),
    "group": lambda shop: frozen(group(shop.value.si(1), shop.value.si(2))),
    "chord": lambda shop: frozen(chord([shop.value.si(1), shop.value.si(2)], shop.total.s())),
    "named body": lambda shop: chord([shop.value.si(1), shop.value.si(2)], named(shop.total.s())),
    "ordinary": lambda shop: named(shop.plain.si([1, 2])),
}


@pytest.mark.long_variants
@pytest.mark.filterwarnings("ignore:task_allow_error_cb_on_chord_header")
@BACKENDS
@pytest.mark.parametrize("replacement", REPLACEMENTS.values(), ids=REPLACEMENTS)
def test_the_caller_the_chain_and_the_chord_get_the_result(shop, replacement):
    def ask(task):
        return task.step.call("ask", swap.s())

    @shop.task
    def swap(task):
        return task.replace(replacement(shop))

    for call, expected in [
        (swap.delay, [1, 2]),
        (shop.task(ask).delay, [1, 2]),
        ((swap.s() | shop.total.s()).delay, [1, 2]),
        (chord([swap.s(), shop.value.si(3)], shop.total.s()).delay, [[1, 2], 3]),
    ]:
        result = call()
        shop.work()
        assert shop.result(result) == expected
    assert shop.unfinished() == {}


@pytest.mark.parametrize("name", ["value", "plain"])
def test_an_ordinary_member_that_replaces_itself_still_ends_its_chord(shop, name):
    swap = shop._task("swap", lambda task: task.replace(named(getattr(shop, name).si(1))))
    result = chord([swap.s(), shop.value.si(2)], shop.total.s()).delay()
    shop.work()
    assert (shop.result(result), shop.app.AsyncResult("own").get(1)) == ([1, 2], 1)


@BACKENDS
@pytest.mark.parametrize("state", ["SUCCESS", "FAILURE"])
def test_the_own_id_has_the_outcome(shop, state):
    shop.broken = {"mail"} if state == "FAILURE" else set()
    result = shop.become.delay(named(shop.value.si("mail")))
    shop.work()
    own = shop.app.AsyncResult("own")
    assert (own.state, repr(own.result)) == (state, repr(result.result))


@pytest.mark.parametrize("by", ["first id", "own id"])
def test_either_id_signals_and_cancels_the_replacement_of_only_its_tenant(shop, by):
    @shop.task
    def wait(task, tenant):
        shop.do((tenant, task.step.wait_for("go", timeout="60d")))

    tenants = ("acme", "globex", "initech")
    results = {one: shop.become.apply_async([named(wait.si(one))], tenant=one) for one in tenants}
    ids = {tenant: "own" if by == "own id" else result.id for tenant, result in results.items()}
    shop.kit.run_for("30d")
    shop.app.outbox.revoke(ids["acme"], tenant="acme")
    shop.app.outbox.signal(ids["globex"], "go", "now", tenant="globex")
    shop.kit.run_for("1m")
    assert [result.state for result in results.values()][:2] == ["REVOKED", "SUCCESS"]
    assert not results["initech"].ready()
    assert shop.ran("value") == [("globex", "now")]


def test_an_id_that_two_tenants_have_chosen_cancels_nothing_unless_the_tenant_is_named(shop):
    later = named(shop.value.si("late")).set(countdown=60)
    for tenant in ("acme", "globex"):
        shop.become.apply_async([later], tenant=tenant)
    shop.kit.run_for("1s")
    with pytest.raises(InvalidInputError, match="several tenants have a task own; name the tenant"):
        shop.app.outbox.revoke("own")
    shop.kit.run_for("2m")
    assert shop.ran("value") == ["late", "late"]


def test_a_replacement_whose_own_id_was_revoked_before_it_does_not_run(shop):
    result = shop.become.apply_async([named(shop.value.si("late"))], countdown=60)
    shop.app.control.revoke("own")
    shop.kit.run_for("2m")
    assert (result.state, shop.ran("value")) == ("REVOKED", [])


@BACKENDS
def test_a_loop_keeps_its_ordering_key_and_collects_no_links(shop):
    @shop.task
    def poll(task, left):
        shop.do(left)
        assert len(task.request.callbacks or ()) <= 1
        return task.replace(poll.s(left - 1).set(task_id=f"poll:{left - 1}", countdown=10)) if left else "done"

    result = poll.apply_async([3], ordering_key="order")
    shop.value.apply_async(["next"], ordering_key="order")
    shop.kit.run_for("5m")
    assert shop.ran("value") == [3, 2, 1, 0, "next"]
    assert (result.get(1), shop.app.AsyncResult("poll:0").get(1)) == ("done", "done")


@pytest.mark.parametrize(
    "shop", ["outbox", "cache+memory://", pytest.param("redis", marks=pytest.mark.long)], indirect=True
)
def test_no_tenant_reads_the_result_of_another_through_the_own_id(shop):
    @shop.task
    def read(task):
        return str(task.app.AsyncResult("own").result)

    for tenant in ("acme", "globex"):
        shop.become.apply_async([named(shop.value.si(tenant))], tenant=tenant)
        shop.kit.run_for("1m")
    seen = {tenant: read.apply_async(tenant=tenant) for tenant in ("acme", "globex", "initech")}
    shop.kit.run_for("1m")
    assert seen["acme"].result == "acme"
    assert seen["globex"].result != "acme"
    assert seen["initech"].result not in {"acme", "globex"}


def test_the_replacement_inherits_the_undos(shop):
    @shop.task
    def book(task):
        task.step.add_undo("seat", shop.value.si("freed"))
        return task.replace(named(shop.value.si("paid")).set(countdown=60))

    book.delay()
    shop.kit.run_for("1s")
    shop.app.outbox.revoke("own")
    shop.kit.run_for("5m")
    assert shop.ran("value") == ["freed"]
