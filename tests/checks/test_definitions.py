"""Options that cannot do what they say."""

import pytest
from celery import Task
from kombu.common import Broadcast

from outbox_core import Batch, ConfigurationError, Limit, Match
from tests.checks.conftest import with_and_without_strict
from tests.tasks.deployment import published

pytestmark = pytest.mark.promise("T29")

PROVIDER = Limit("checked-provider", concurrency=2)
CUSTOMER = Limit("checked-customer", concurrency=1, per_tenant=True)


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"limit": "checked-provider"}, "limit is not a Limit"),
        ({"limit": "10/s"}, "limit is not a Limit"),
        ({"limit": 5}, "limit is not a Limit"),
        ({"limit": Limit}, "limit is not a Limit"),
        ({"limit": Batch()}, "the Batch in limit is not read"),
        ({"batch": 100}, "batch is not a Batch"),
        ({"limits": PROVIDER}, "the Limit in limits is not read"),
        ({"limits": [PROVIDER, CUSTOMER]}, "the Limit in limits is not read"),
        ({"limit": PROVIDER, "second": CUSTOMER}, "the Limit in second is not read"),
        ({"rate_limit": "1/s", "burst": 5}, "pass it to a Limit"),
        ({"concurency": 5}, "did you mean concurrency?"),
        ({"max_concurrency": 5}, "did you mean concurrency?"),
        ({"concurrency": 2, "concurrency_key": str}, "per_key=True"),
        ({"rate_limit": "1/s", "rate_limit_key": str}, "per_key=True"),
        ({"limit": PROVIDER, "limit_key": str}, "per_key=True"),
        ({"order_key": str}, "did you mean ordering_key?"),
        ({"ratelimit": 1}, "did you mean rate_limit?"),
        ({"max_attempts": 1}, "did you mean max_retries?"),
        ({"retries": 5}, "did you mean max_retries?"),
        ({"unique_keys": ["a"]}, "did you mean unique_key?"),
        ({"retry_step": False}, "did you mean retry_steps?"),
        ({"countdown": 60}, "pass it to apply_async"),
        ({"tenant": "acme"}, "pass it to apply_async"),
    ],
)
@with_and_without_strict
def test_unknown_option_fires(shop, options, says):
    with shop.failing("unknown-option:shop.work", says):
        shop.task(**options)


def test_unknown_option_fires_for_an_annotation(shop):
    shop.app.conf.task_annotations = {"shop.work": {"concurency": 1}}
    vars(shop.app).pop("annotations", None)
    with shop.failing("unknown-option:shop.work"):
        shop.task()


def test_unknown_option_passes_for_the_applications_own_attributes(shop):
    class Lazy:
        @property
        def __class__(self):
            raise AssertionError("evaluated")

    attributes = {"limit": 25, "burst": 5, "batch": "b-17", "client": Lazy(), "unique_on": ["a"]}
    attributes |= {"get_unique_key": str, "rate_limiter": 1, "order_key": lambda _self: 1, "transactions": []}
    shop.task(base=type("Own", (Task,), attributes), retry_backoff=True, queue="celery").delay(1)
    shop.task("shop.held", base=type("Own", (Task,), {"other": CUSTOMER}), limit=PROVIDER).delay(2)
    shop.task("plain", limit=25, max_attempts=3)
    shop.kit.run_to_the_end()
    assert sorted(shop.runs) == [1, 2]


@pytest.mark.parametrize("limits", [[PROVIDER, CUSTOMER], (PROVIDER,)])
def test_a_list_of_limits_is_read(shop, limits):
    assert [use.limit for use in shop.task(limit=limits).outbox_flow.uses] == list(limits)


def test_limits_in_a_dict_are_refused(shop):
    with pytest.raises(ConfigurationError, match="is not a Limit"):
        shop.task(limit={"provider": PROVIDER})


@pytest.mark.long_variants
@pytest.mark.parametrize(
    "options",
    [
        {"transactional": True},
        {"concurrency": 1},
        {"ordering_key": str},
        {"unique_key": str},
        {"debounce": 5},
        {"retry_steps": True},
        {"limit": PROVIDER},
        {"batch": Batch()},
    ],
)
@with_and_without_strict
def test_option_needs_durable_fires(shop, options):
    with shop.failing("option-needs-durable:moved.work", f"it has {next(iter(options))}"):
        shop.task("moved.work", **options)


def test_option_needs_durable_passes_for_defaults_and_celerys_options(shop):
    shop.task("moved.work", transactional=False, unique_key=None, rate_limit="1/s").delay(1)
    assert len(published(shop.app)) == 1


@pytest.mark.parametrize("key", ["user_id", ("sync", "user_id"), "user:{user_id}", "user:%(user_id)s"])
def test_constant_unique_key_fires(shop, key):
    with shop.failing("constant-unique-key:shop.work", "names the parameter user_id"):
        shop.task(unique_key=key)


@pytest.mark.long_variants
@pytest.mark.parametrize(("key", "runs"), [("all-users", [1]), ("self", [1]), (lambda user_id: user_id, [1, 2])])
def test_constant_unique_key_passes_for_another_constant_or_a_function(shop, key, runs):
    def work(self, user_id):  # noqa: ARG001 - a parameter that no key can name
        shop.runs.append(user_id)

    task = shop.task(function=work, bind=True, unique_key=key)
    task.delay(1)
    task.delay(2)
    shop.kit.run_to_the_end()
    assert shop.runs == runs


def test_debounce_without_key_fires_for_a_task_and_for_a_call(shop):
    with shop.failing("debounce-without-key:shop.work"):
        shop.task(debounce=30)
    with shop.failing("debounce-without-key:shop.other"):
        shop.task("shop.other").apply_async((1,), debounce=30)


def test_debounce_without_key_passes_with_a_key_or_without_arguments(shop):
    def rebuild(_self):
        shop.runs.append("rebuilt")

    shop.task("shop.all", rebuild, bind=True, debounce=30).delay()
    shop.task("shop.latest", debounce=30, unique_key="latest").delay(1)
    shop.task("shop.ordered", debounce=30, ordering_key=str).delay(2)
    shop.task("shop.call").apply_async((3,), debounce=30, unique_key=3)
    shop.kit.run_to_the_end()
    assert set(shop.runs) == {"rebuilt", 1, 2, 3}


@pytest.mark.long_variants
@pytest.mark.parametrize(
    "on", ["order.placed", ["order.placed"], Match(types=["order.*"]), Match(types=[" order"]), Match(sources=["App"])]
)
def test_subscription_matches_nothing_fires(shop, on):
    with shop.failing("subscription-matches-nothing:shop.work"):
        shop.task(on=on)


def test_subscription_matches_nothing_fires_for_subscribe(shop):
    task = shop.task()
    with shop.failing("subscription-matches-nothing:shop.work", "is not a pattern"):
        shop.outbox.subscribe("acme", "notify", task, types=["order.*"])
    assert not shop.outbox.subscriptions("acme")
    assert not shop.outbox.runtime.checks.standing


def test_subscription_matches_nothing_passes_for_the_applications_own_source(shop):
    shop.task(on=Match(types=["order.placed"], sources=["billing"]))
    shop.outbox.publish("order.placed", source="billing")
    shop.kit.run_to_the_end()
    assert len(shop.runs) == 1


@with_and_without_strict
def test_task_stays_ordinary_fires_for_a_strategy_and_for_a_broadcast(shop):
    with shop.failing("task-stays-ordinary:shop.batched", "its own Strategy"):
        shop.task("shop.batched", Strategy="shop.batches:strategy").delay()
    assert len(published(shop.app)) == (not shop.is_strict)
    shop.app.amqp.queues.add(Broadcast("all"))
    with shop.failing("task-stays-ordinary:shop.work", "broadcast queue"):
        shop.task().apply_async(queue="all")
    assert not shop.kit.effects()


def test_task_stays_ordinary_passes_outside_the_patterns(shop):
    shop.app.amqp.queues.add(Broadcast("all"))
    shop.task("flush").apply_async(queue="all")
    shop.task("batched", Strategy="shop.batches:strategy").delay()
    assert len(published(shop.app)) == 1
