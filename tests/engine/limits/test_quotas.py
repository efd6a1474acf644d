"""`Limit`, `hold_limit` and operators' changes, on the test kit's clock."""

import logging
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from threading import Thread

import pytest
from celery import chord, group

from outbox_core import ConfigurationError, InvalidInputError, Limit, RetryLater
from outbox_core.engine.model.flow import Flow
from outbox_core.errors import OutboxWarning
from outbox_core.subscriptions.bots import Bot
from outbox_core.testing import OutboxTest
from tests.engine.limits.sharing import START, Api, call

pytestmark = [pytest.mark.promise("F06", "F07"), pytest.mark.usefixtures("own_limits")]

WHO = {"by": "ann", "why": "a test"}


@pytest.fixture
def api(app, kit):
    return Api(app, kit)


@pytest.mark.long
def test_tasks_in_several_queues_share_a_rate_and_take_turns(api, kit):
    limit = Limit("api", rate_limit="1/m")
    for name in "abc":
        call(api.task(name, limit=limit), 3, queue=f"queue-{name}")
    ran = kit.run_to_the_end()
    assert (sorted(api.names[:3]), api.names) == (list("abc"), 3 * api.names[:3])
    assert api.times() == list(range(0, 540, 60))
    assert {(one.claims, one.attempts) for one in ran} == {(1, 0)}


def test_a_burst_is_used_at_once_and_is_saved_only_up_to_its_size(api, kit):
    task = api.task("a", limit=Limit("api", rate_limit="60/h", burst=3))
    call(task, 5)
    kit.run_for("2h")
    call(task, 4)
    kit.run_to_the_end()
    assert api.times() == [0, 0, 0, 60, 120, 7_200, 7_200, 7_200, 7_260]


def test_each_tenant_has_the_whole_limit_and_its_own_hold(api, kit):
    limit = Limit("api", rate_limit="1/m", per_tenant=True)
    first, second = api.task("a", limit=limit), api.task("b", limit=limit)
    first.apply_async(("600",), tenant="acme")
    for tenant in ("acme", "other"):
        call(second, 2, tenant=tenant)
    kit.run_to_the_end()
    assert (api.times("acme"), api.times("other")) == ([0, 600, 660], [0, 60])


def test_a_task_and_a_bot_share_a_limit_and_its_hold(app):
    limit = Limit("api", rate_limit="1/s")
    bot = Bot(bot_id="push", function=lambda run: run.hold_limit("5m"), flow=Flow(limit=limit))
    with OutboxTest(app=app, bots=[bot]) as kit:
        api = Api(app, kit)
        kit.subscribe("s", "push")
        kit.append(type="t")
        kit.drain_and_run_all()
        api.task("a", limit=limit).delay()
        kit.run_to_the_end()
        assert [one.name for one in kit.outbox.limit("api").tasks] == ["a", "push"]
    assert api.times() == [300]


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("until", "seconds", "warning"),
    [
        ("120", 120, ""),
        (b" 120 ", 120, ""),
        (format_datetime(START + timedelta(seconds=90), usegmt=True), 90, ""),
        ("Tuesday, 01-Jan-30 00:01:30 GMT", 90, ""),
        ("Mon, 01 Jan 2001 00:00:00 GMT", 0, ""),
        (-3, 0, ""),
        (7.0, 7, ""),
        ("2m", 120, ""),
        ("soon", 60, "holding it for 1m"),
        ("-5", 60, "holding it for 1m"),
        ("", 60, "holding it for 1m"),
        (None, 60, "holding it for 1m"),
        (float("nan"), 60, "holding it for 1m"),
        (str(int(START.timestamp()) + 300), 300, ""),
        (START.timestamp() - 5, 0, ""),
        (START.timestamp() * 1_000, 86_400, "too far away; holding it for 1d"),
        ("9" * 5_000, 86_400, "too far away"),
        (10**400, 86_400, "too far away"),
        ("Fri, 31 Dec 9999 23:59:59 GMT", 86_400, "too far away"),
        (timedelta(days=3), 259_200, ""),
        (datetime(2030, 1, 1, 1), 3_600, ""),  # noqa: DTZ001 - it is read as UTC
        (datetime.max.replace(tzinfo=UTC), 31 * 86_400, "too far away; holding it for 31d"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_the_arguments_that_hold_limit_accepts(app, api, kit, caplog, until, seconds, warning):
    limit = Limit("api", concurrency=5)
    app.task(name="first", bind=True, limit=limit)(lambda self: self.hold_limit(until)).delay()
    kit.drain_and_run_all()
    api.task("a", limit=limit).delay()
    kit.run_to_the_end("40d")
    assert api.times() == [seconds]
    warnings = [one.message for one in caplog.records if one.levelno == logging.WARNING]
    assert [warning in text for text in warnings] == [True] * bool(warning)


@pytest.mark.parametrize("options", [{"rate_limit": "10/s"}, {"concurrency": 1, "transactional": True}])
def test_a_task_holds_its_own_limit_even_if_its_run_is_rolled_back(app, kit, options):
    times = []

    def run(self):
        times.append((kit.now - START).seconds)
        if len(times) == 1:
            self.hold_limit(30)
            raise RetryLater(0)

    app.task(name="a", bind=True, **options)(run).delay()
    kit.run_to_the_end()
    assert times == [0, 30]


def test_a_coroutine_holds_the_limit_of_its_tenant(app, api, kit):
    async def run(self):
        await self.ahold_limit(30)

    limit = Limit("api", concurrency=1, per_tenant=True)
    app.task(name="first", bind=True, limit=limit)(run).apply_async(tenant="acme")
    kit.drain_and_run_all()
    call(api.task("a", limit=limit), 1, tenant="acme")
    kit.run_to_the_end()
    assert api.times() == [30]


@pytest.mark.parametrize("in_pool", [True, False])
def test_a_thread_of_a_task_holds_the_limit_of_its_tenant(app, api, kit, in_pool):
    def run(self):
        if in_pool:
            with ThreadPoolExecutor() as threads:
                threads.submit(self.hold_limit, 30).result()
        else:
            thread = Thread(target=self.hold_limit, args=[30])
            thread.start()
            thread.join()

    limit = Limit("api", concurrency=1, per_tenant=True)
    app.task(name="first", bind=True, limit=limit)(run).apply_async(tenant="acme")
    kit.drain_and_run_all()
    task = api.task("a", limit=limit)
    for tenant in ("acme", "default"):
        task.apply_async(tenant=tenant)
    kit.run_to_the_end()
    assert (api.times("acme"), api.times("default")) == ([30], [0])


def test_a_task_holds_a_limit_that_an_operator_has_given_it(app, api, kit):
    task = api.task("a")
    task.delay(30)
    app.outbox.set_limit("a", concurrency=1, **WHO)
    kit.drain_and_run_all()
    task.delay()
    kit.run_to_the_end()
    assert api.times() == [0, 30]


def test_a_map_waits_for_the_hold_of_its_task(api, kit):
    task = api.task("a", rate_limit="10/s")
    task.delay(25)
    kit.drain_and_run_all()
    task.starmap([(), ()]).delay()
    kit.run_to_the_end()
    assert api.times() == [0, 30, 30]


def test_a_map_of_a_task_with_a_limit_is_refused_before_its_chain_starts(api, kit):
    chain = api.task("first").si() | api.task("a", limit=Limit("api", concurrency=1)).map([1])
    with pytest.raises(InvalidInputError, match="has a Limit, which map"):
        chain.delay()
    kit.run_to_the_end()
    assert not api.starts


def test_hold_limit_without_a_limit_is_an_error(api, kit):
    api.task("a").delay(5)
    kit.drain_and_run_all()
    kit.assert_dead("a", says="ConfigurationError: task a has no limit to hold")


@pytest.mark.parametrize(
    ("name", "values", "says"),
    [
        ("api", {}, "needs rate_limit or concurrency"),
        ("api", {"rate_limit": "5/d"}, "rate_limit: '5/d' is not a rate"),
        ("api", {"rate_limit": ["1/s"]}, "is not a rate"),
        ("api", {"concurrency": 0}, "concurrency: 0 must be"),
        ("api", {"concurrency": 1, "burst": 5}, "burst: needs a rate_limit"),
        ("api", {"rate_limit": 1, "burst": 1.5}, "burst: 1.5 must be"),
        ("api", {"rate_limit": 1, "per_tenant": "yes"}, "per_tenant: 'yes' must be"),
        ("my api", {"rate_limit": 1}, "name: 'my api' is not an id"),
        (["api"], {"rate_limit": 1}, "is not an id"),
    ],
)
def test_an_invalid_limit_is_refused(name, values, says):
    with pytest.raises(ConfigurationError, match=says):
        Limit(name, **values)


def test_a_name_has_one_definition_and_a_limit_replaces_the_default_rate(app, api):
    limit = Limit("api", rate_limit="1/s")
    Limit("api", rate_limit="60/m")
    with pytest.raises(ConfigurationError, match=r"defined twice, as rate_limit=1/s .* and as rate_limit=2/s"):
        Limit("api", rate_limit="2/s")
    app.conf.task_default_rate_limit = "100/s"
    assert api.task("b", limit=limit).outbox_flow.quotas("b") == (limit.quota,)
    with pytest.warns(OutboxWarning, match="unknown-option"):
        assert api.task("c", limit=25).limit == 25


def test_a_task_with_a_limit_cannot_be_mapped(api):
    limit = Limit("api", rate_limit="1/s")
    with pytest.raises(InvalidInputError, match="has a Limit, which map, starmap and chunks would not obey"):
        api.task("c", limit=limit).chunks([(1,), (2,)], 1).apply_async()


def test_waiting_calls_run_after_a_task_gains_changes_and_loses_its_limit(app, api, kit):
    call(api.task("a"), 5)
    handler = app.outbox.tasks.get("a")
    for name, rate in (("old", "1/h"), ("new", "2/h")):
        handler.flow = Flow(limit=Limit(name, rate_limit=rate))
        kit.run_for("31m")
    handler.flow = Flow()
    kit.drain_and_run_all()
    assert api.times() == [0, 1_860, 3_660, 3_720, 3_720]


def test_members_of_a_canvas_obey_the_limit(app, api, kit):
    task = api.task("a", limit=Limit("api", rate_limit="1/m"))
    chord(group([task.si(), task.si()], app=app), task.si(), app=app).delay()
    kit.run_to_the_end()
    assert api.times() == [0, 60, 120]
