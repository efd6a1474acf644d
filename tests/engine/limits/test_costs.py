"""`report_cost`, and `hold_limit` under several limits, on the test kit's clock."""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest
from celery import Task

from outbox_core import Batch, ConfigurationError, DurableTask, InvalidInputError, Limit
from outbox_core.engine.limits.store.limiters_mongo import MongoLimiters
from outbox_core.engine.model.flow import Flow
from outbox_core.errors import TransientError
from outbox_core.subscriptions.bots import Bot
from outbox_core.testing import OutboxTest

pytestmark = [pytest.mark.promise("F06", "F07"), pytest.mark.usefixtures("own_limits")]

START = datetime(2030, 1, 1, tzinfo=UTC)


class Tokens:
    """Defines tasks whose runs are estimated to cost 10 minutes of their user's rate."""

    def __init__(self, app, kit):
        self.app, self.kit = app, kit
        self.limit = Limit("tokens", rate_limit="1/m", per_key=True)
        self.use = self.limit.using(key=lambda user: user, cost=10)

    def task(self, function, **options):
        return self.app.task(name="ask", bind=True, **{"limit": self.use, **options})(function)

    def next_start(self, *args, limit=None, **options):
        """Run the waiting calls, and return the minute in which a further call then starts."""
        self.kit.run_to_the_end()
        name = f"probe{len(self.app.tasks)}"
        starts = []
        probe = self.app.task(name=name, limit=limit or self.use)(lambda *_: starts.append(self.kit.now))
        probe.apply_async(args, **options)
        self.kit.run_to_the_end()
        return round((starts[0] - START).total_seconds() / 60)


@pytest.fixture
def tokens(app, kit):
    return Tokens(app, kit)


@pytest.mark.long_variants
@pytest.mark.parametrize(("costs", "minute"), [([], 10), ([0], 0), ([3], 3), ([30], 30), ([30, 4], 4), ([4, 4], 4)])
def test_the_last_reported_cost_replaces_the_estimate_of_one_key(tokens, costs, minute):
    tokens.task(lambda self, _user: [self.report_cost(tokens.limit, cost) for cost in costs]).delay("a")
    assert (tokens.next_start("b"), tokens.next_start("a")) == (0, minute)


@pytest.mark.parametrize("transactional", [False, True])
def test_a_reported_cost_is_kept_if_the_run_fails(tokens, kit, transactional):
    def ask(self, _user):
        self.report_cost(tokens.use, 30)
        raise ValueError

    tokens.task(ask, transactional=transactional).delay("a")
    assert tokens.next_start("a") == 30
    kit.assert_dead("ask")


def test_each_run_reports_its_own_cost(tokens):
    def ask(self, _user):
        self.report_cost("tokens", 3)
        if not self.request.retries:
            raise self.retry(countdown=0)

    tokens.task(ask).delay("a")
    assert tokens.next_start("a") == 6


def test_a_coroutine_reports_its_cost(tokens):
    async def ask(self, _user):
        await self.areport_cost(tokens.limit, 3)

    tokens.task(ask).delay("a")
    assert tokens.next_start("a") == 3


def test_a_thread_of_a_task_reports_its_cost(tokens):
    def ask(self, _user):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(self.report_cost, tokens.limit, 3).result()

    tokens.task(ask).delay("a")
    assert tokens.next_start("a") == 3


def test_a_cost_is_booked_for_the_calls_tenant(tokens):
    plan = Limit("plan", rate_limit="1/m", per_tenant=True)
    tokens.task(lambda self: self.report_cost(plan, 5), limit=plan).apply_async(tenant="acme")
    assert (tokens.next_start(limit=plan), tokens.next_start(limit=plan, tenant="acme")) == (0, 5)


def test_a_batch_reports_the_cost_of_all_its_calls(tokens):
    account = Limit("account", rate_limit="1/m")
    use = account.using(cost=10)
    task = tokens.task(lambda self, calls: self.report_cost(account, 2 * len(calls)), limit=use, batch=Batch(size=3))
    for _ in range(3):
        task.delay()
    assert tokens.next_start(limit=account) == 6


@pytest.mark.parametrize("is_inside", [True, False], ids=["in the step", "after the step"])
def test_a_resumed_run_pays_its_estimate_and_does_not_report_again(tokens, is_inside):
    def ask(self, _user):
        self.step.run("ask", lambda: self.report_cost(tokens.limit, 30) if is_inside else None)
        if not is_inside:
            self.report_cost(tokens.limit, 30)
        self.step.sleep("pause", "1m")

    tokens.task(ask).delay("a")
    assert tokens.next_start("a") == 30 + 10


def test_a_resumed_run_reports_the_cost_of_its_new_steps(tokens):
    def ask(self, _user):
        for cost in (30, 2, 4):
            self.report_cost(tokens.limit, self.step.run("ask", int, cost))
            if cost != 4:
                self.step.sleep("pause", "1m")

    tokens.task(ask).delay("a")
    assert tokens.next_start("a") == 36


def test_eager_and_direct_calls_book_nothing(app, tokens):
    task = tokens.task(lambda self, _user: self.report_cost(tokens.limit, 30) or "done")
    assert (task("a"), task.apply(("a",)).get()) == ("done", "done")
    app.task(name="outer", limit=tokens.use)(lambda user: task(user)).delay("a")  # noqa: PLW0108 - not the task itself
    assert tokens.next_start("a") == 10


@pytest.mark.long_variants
@pytest.mark.parametrize("cost", [-1, float("nan"), float("inf"), True, "3", None])
def test_an_invalid_reported_cost_is_refused(tokens, kit, cost):
    task = tokens.task(lambda self, _user: self.report_cost(tokens.limit, cost))
    with pytest.raises(InvalidInputError, match="task ask: report_cost: a cost must be a"):
        task.apply(("a",), throw=True)
    task.delay("a")
    assert tokens.next_start("a") == 10
    kit.assert_dead("ask", says="a cost must be a")


def test_a_cost_needs_one_of_the_tasks_limits_with_a_rate(tokens):
    narrow = Limit("narrow", concurrency=1)
    task = tokens.task(lambda *_: None, limit=[tokens.use, narrow])
    with pytest.raises(ConfigurationError, match="task ask does not have the limit 'api'; it has 'tokens', 'narrow'"):
        task.report_cost(Limit("api", rate_limit="1/s"), 1)
    with pytest.raises(ConfigurationError, match="the limit 'narrow' has no rate_limit"):
        task.report_cost(narrow, 1)


def failing_once(monkeypatch, *, is_applied):
    add_cost = MongoLimiters.add_cost
    errors = [TransientError("timed out")]

    def failing(*args):
        if is_applied or not errors:
            add_cost(*args)
        if errors:
            raise errors.pop()

    monkeypatch.setattr(MongoLimiters, "add_cost", failing)


def test_an_additional_cost_is_booked_after_a_failed_write(tokens, kit, monkeypatch):
    failing_once(monkeypatch, is_applied=False)
    tokens.task(lambda self, _user: [self.report_cost(tokens.limit, 30) for _ in range(2)]).delay("a")
    assert tokens.next_start("a") == 30
    kit.assert_delivered("ask")


def test_a_refund_whose_response_is_lost_neither_fails_the_task_nor_is_repeated(tokens, kit, monkeypatch, caplog):
    failing_once(monkeypatch, is_applied=True)
    tokens.task(lambda self, _user: [self.report_cost(tokens.limit, 8) for _ in range(2)]).delay("a")
    assert tokens.next_start("a") == 8
    kit.assert_delivered("ask")
    assert "its cost under the limit tokens may not have been booked: timed out" in caplog.text


def test_a_class_keeps_its_own_report_cost(app, kit):
    class Billed(Task):
        def report_cost(self, dollars):
            return f"${dollars}"

    class Durable(Billed, DurableTask):
        pass

    result = app.task(name="a", base=Durable, bind=True)(lambda self: self.report_cost(3)).delay()
    kit.run_to_the_end()
    assert result.get() == "$3"


# Holds


@pytest.mark.parametrize("per_tenant", [False, True])
def test_a_hold_stops_only_the_calls_own_key(tokens, per_tenant):
    users = Limit("users", concurrency=5, per_key=True, per_tenant=per_tenant).using(key=lambda user: user)
    account = Limit("account", concurrency=5)
    tokens.task(lambda self, _user: self.hold_limit("7m", limit=users), limit=[account, users]).delay("a")
    assert (tokens.next_start(limit=account), tokens.next_start("b", limit=users)) == (0, 0)
    assert tokens.next_start("a", limit=users, tenant="acme") == (0 if per_tenant else 7)
    assert tokens.next_start("a", limit=users) == 7


def test_a_coroutine_holds_one_of_its_limits(tokens):
    account = Limit("account", concurrency=5)

    async def ask(self, _user):
        await self.ahold_limit("7m", limit=account)

    tokens.task(ask, limit=[tokens.use, account]).delay("a")
    assert (tokens.next_start("b"), tokens.next_start(limit=account)) == (0, 7)


def test_a_task_holds_its_own_limit_by_its_name(tokens, kit):
    task = tokens.task(lambda self, _user: self.hold_limit("7m", limit=self.name), concurrency=2)
    task.delay("a")
    assert tokens.next_start("b") == 0
    task.delay("c")
    kit.run_to_the_end()
    assert (kit.now - START).seconds // 60 == 7


def test_a_direct_call_holds_the_key_of_its_arguments(tokens):
    task = tokens.task(lambda self, _user: self.hold_limit("7m"))
    task("a")
    assert (tokens.next_start("b"), tokens.next_start("a")) == (0, 7)
    with pytest.raises(ConfigurationError, match="the limit 'tokens' is per key, so only a call can hold it"):
        task.hold_limit("7m")


def test_a_task_with_several_limits_must_name_the_one_to_hold(tokens):
    task = tokens.task(lambda *_: None, concurrency=2)
    with pytest.raises(ConfigurationError, match="hold_limit needs limit=; it has 'ask', 'tokens'"):
        task.hold_limit(5)
    with pytest.raises(ConfigurationError, match="task ask does not have the limit 'api'"):
        task.hold_limit(5, limit="api")


def test_a_bot_obeys_several_limits_and_holds_one(app):
    paced, narrow = Limit("paced", rate_limit="1/m"), Limit("narrow", concurrency=1)
    push = Bot(bot_id="push", function=lambda run: run.hold_limit("7m", narrow), flow=Flow(limit=[paced, narrow]))
    with OutboxTest(app=app, bots=[push]) as kit:
        tokens = Tokens(app, kit)
        kit.subscribe("s", "push")
        kit.append(type="t")
        assert (tokens.next_start(limit=paced), tokens.next_start(limit=narrow)) == (1, 7)
