"""The keys and costs of calls: bad input, and each way of making a call."""

# ruff: noqa: ARG001 - a task and its key and cost functions take the same arguments

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import pytest
from celery import chord, group

from outbox_core import Batch, ConfigurationError, InvalidInputError, Limit, Match, bot
from outbox_core.engine.limits.charges import read_charges
from outbox_core.engine.model.flow import Flow
from outbox_core.errors import OutboxWarning
from outbox_core.running.charging import completed_charges
from outbox_core.tasks.sending.calls import build_call
from outbox_core.tasks.sending.limits import charges_of
from outbox_core.tasks.sending.received import Received, store_received
from outbox_core.tasks.serialization import encode_message
from outbox_core.tasks.sql.fingerprints import Fingerprint
from outbox_core.tasks.sql.rows import decode_row, encode_row
from outbox_core.tasks.task import remote_task
from outbox_core.testing import OutboxTest

pytestmark = [pytest.mark.promise("F06", "F07"), pytest.mark.usefixtures("own_limits")]

START = datetime(2030, 1, 1, tzinfo=UTC)
WHO = {"by": "ann", "why": "a test"}


def user_of(user, cost=1, **_others):
    return user.lower()


def cost_of(user, cost=1, **_others):
    return cost


class Asks:
    """Defines tasks that note their starts. Each user may spend 1 a minute."""

    def __init__(self, app, kit):
        self.app, self.kit = app, kit
        self.limit = Limit("users", rate_limit="1/m", per_key=True)
        self.use = self.limit.using(key=user_of, cost=cost_of)
        self.starts = []

    def note(self, user):
        self.starts.append((user, round((self.kit.now - START).total_seconds() / 60)))

    def task(self, name="ask", **options):
        def run(user, cost=1, text=""):
            self.note(user)
            return user

        return self.app.task(name=name, **{"limit": self.use, **options})(run)

    def minutes(self, user):
        return [at for one, at in self.starts if one == user]

    def assert_charged(self, user, cost):
        """Check that the user's last call, which has just started, has used this much of that user's rate only."""
        began = self.minutes(user)[-1]
        probe = self.task("probe")
        probe.delay(user)
        probe.delay("other")
        self.kit.run_to_the_end()
        assert self.minutes(user)[-1] == began + cost
        assert self.minutes("other")[0] < began + cost

    def stored(self):
        documents = self.kit.outbox.twin.storage.documents("trigger_effects").values()
        return [one for one in documents if one["bot_id"] == "ask"]

    def by_name(self, *args, **options):
        """Store a call as a sender does that lacks the task's code."""
        return remote_task(self.app, "ask").apply_async(args, **options)


@pytest.fixture
def asks(app, kit):
    return Asks(app, kit)


def test_a_call_obeys_its_own_limit_and_each_one_in_its_list(asks, kit):
    account = Limit("account", rate_limit="1/m", burst=3)
    task = asks.task(limit=(asks.use, account), concurrency=1)
    for user in "aabcd":
        task.delay(user, 5)
    kit.run_to_the_end()
    assert asks.minutes("a") == [0, 5]
    assert sorted(at for _user, at in asks.starts) == [0, 0, 0, 1, 5]
    assert [quota.name for quota in task.outbox_flow.quotas("ask")] == ["ask", "users", "account"]


def test_equal_ids_are_one_key_and_so_are_none_and_the_empty_text(asks):
    flow = Flow(limit=asks.limit.using(key=lambda user: user, cost=Decimal("0.5")))
    charges = [charges_of(flow, [user], {}) for user in (7, "7", UUID(int=1), str(UUID(int=1)), None, "")]
    assert charges[::2] == charges[1::2]
    assert len(set(charges)) == 3
    assert {charge.cost for (charge,) in charges} == {0.5}


# Bad input


def rates(count):
    return [Limit(f"api{number}", rate_limit="1/s") for number in range(count)]


@pytest.mark.parametrize(
    ("options", "says"),
    [
        (lambda _: {"limit": rates(6)}, "at most 5 limits"),
        (lambda _: {"limit": rates(5), "concurrency": 1}, "at most 5 limits, including its own"),
        (lambda _: {"limit": [*rates(1), rates(1)[0].using(cost=2)]}, "'api0' is given twice"),
        (lambda asks: {"limit": asks.limit}, "'users': it is per_key, so it needs a key function"),
        (lambda _: {"limit": [*rates(1), "api1"]}, "'api1' is not a Limit"),
        (lambda _: {"limit": set(rates(2))}, "is not a Limit"),
        (lambda _: {"batch": Batch(size=2)}, "cannot be per_key"),
    ],
)
def test_an_invalid_list_of_limits_is_refused(asks, options, says):
    with pytest.raises(ConfigurationError, match=f"task ask: limit: .*{says}"):
        asks.task(**options(asks)).delay("a")
    assert asks.stored() == []


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("args", "says"),
    [
        (({"password": "hunter2"},), "key function of the limit 'users' raised AttributeError$"),
        ((b"hunter2",), "key function of the limit 'users' returned an invalid value: .* not a bytes$"),
        (("a", -1), "cost function of the limit 'users' returned an invalid value: .* at least 0, not -1$"),
        (("a", float("nan")), "not nan$"),
        (("a", float("inf")), "not inf$"),
        (("a", True), "a cost must be a number, not a bool$"),
        (("a", "hunter2"), "a cost must be a number, not a str$"),
        (("a", None), "a cost must be a number, not a NoneType$"),
        (("a", 1, "hunter2"), r"must take the same arguments as the task: user_of\(\) takes from 1 to 2"),
    ],
)
def test_a_call_with_an_invalid_key_or_cost_is_refused(asks, args, says):
    task = asks.task()
    with pytest.raises(InvalidInputError, match=f"^task ask: .*{says}") as raised:
        task.delay(*args)
    with pytest.raises(InvalidInputError, match=says):
        group(task.s("a"), task.s(*args)).delay()
    assert "hunter2" not in str(raised.value)
    assert asks.stored() == []


def test_the_error_of_a_key_function_is_the_cause_of_the_refusal(asks):
    with pytest.raises(InvalidInputError) as raised:
        asks.task().delay(7)
    assert isinstance(raised.value.__cause__, AttributeError)


@pytest.mark.parametrize(
    ("options", "says"),
    [
        (lambda asks: {"limit": None, "limits": [asks.use]}, r"the Limit in limits is not read \(pass one as limit\)"),
        (lambda _: {"concurrency_key": user_of}, r"concurrency_key is not an option .*\.using\(key="),
        (lambda _: {"burst": 5}, "burst is not an option of a task"),
        (lambda _: {"limit": ["users"]}, "limit is not a Limit"),
    ],
)
def test_an_option_that_would_not_limit_the_task_is_reported(asks, options, says):
    with pytest.warns(OutboxWarning, match=says):
        asks.task(**options(asks)).delay("a")


def test_a_bot_cannot_have_keys_or_costs(asks):
    for limit in (asks.limit, [asks.use], rates(1)[0].using(cost=2)):
        with pytest.raises(ConfigurationError, match="bot 'push': limit: only a task can have per_key, key= or cost="):
            bot("push", limit=limit)


def test_a_limit_in_a_write_has_the_fingerprint_that_release_0_6_stored():
    assert Fingerprint(Limit("api", rate_limit="1/s")).digest == "68b02d11824bbe1bcc7115b7f1b3ff21"


# Each way of making a call


def test_the_members_and_later_steps_of_a_canvas_are_charged(asks, kit):
    task = asks.task()
    (group(task.s("a", 2), task.s("b", 2)) | task.si("a", 3) | task.s(4)).delay()
    kit.run_to_the_end()
    assert asks.minutes("a") == [0, 2, 5]
    asks.assert_charged("a", 4)


@pytest.mark.parametrize("size", [1, 400_000], ids=["small", "large"])
def test_the_body_of_a_chord_is_charged_for_its_results(app, asks, kit, size):
    use = asks.limit.using(key=lambda parts: parts[0][0], cost=len)
    part = app.task(name="part")(lambda: "a" * size)
    body = app.task(name="body", limit=use)(lambda parts: asks.note(parts[0][0]))
    chord([part.s() for _ in range(3)], body.s()).delay()
    kit.run_to_the_end()
    asks.assert_charged("a", 3)


def test_a_called_task_a_replacement_and_an_undo_are_charged(app, asks, kit):
    task = asks.task()

    @app.task(name="caller", bind=True)
    def caller(self):
        self.step.add_undo("back", task.si("c", 4), on_failure=True)
        self.step.call("ask", task.si("a", 2))
        raise ValueError

    caller.delay()
    app.task(name="replaced", bind=True)(lambda self: self.replace(task.si("b", 3))).delay()
    kit.run_to_the_end()
    for user in "abc":
        task.delay(user)
    kit.run_to_the_end()
    assert [asks.minutes(user) for user in "abc"] == [[0, 2], [0, 3], [0, 4]]


def test_a_retry_pays_again_with_the_key_and_cost_of_its_arguments(app, asks, kit):
    @app.task(name="ask", bind=True, limit=asks.use)
    def ask(self, user, cost):
        asks.note(user)
        if self.request.retries < 2:
            raise self.retry(args=("b", 7) if self.request.retries else None, countdown=0)

    ask.delay("a", 3)
    kit.run_to_the_end()
    assert asks.starts == [("a", 0), ("a", 3), ("b", 3)]
    asks.assert_charged("b", 7)


def test_a_follow_on_call_with_an_invalid_key_fails_alone_and_is_kept(app, asks, kit):
    task = asks.task()
    errors = []
    report = app.task(name="report")(lambda _request, error, _traceback: errors.append(str(error)))
    first = app.task(name="first")(lambda: 7)
    first.apply_async(link=[task.s().on_error(report.s()), task.si("a")])
    kit.run_to_the_end()
    kit.assert_delivered("first")
    kit.assert_dead("ask", says="the key function of the limit 'users' raised AttributeError")
    assert (asks.starts, len(errors)) == ([("a", 0)], 1)


def test_a_subscriber_is_charged_and_a_bad_event_stops_no_other(app):
    limit = Limit("users", rate_limit="1/m", per_key=True)
    use = limit.using(key=lambda event: event["data"]["user"], cost=lambda event: event["data"]["cost"])
    starts = []
    app.task(name="ask", on=Match(types=["asked"]), limit=use)(
        lambda event: starts.append((event["data"]["user"], round((kit.now - START).seconds / 60)))
    )
    with OutboxTest(app=app) as kit:
        for data in ({"user": "a", "cost": 3}, {}, {"user": "a", "cost": 1}, {"user": "b", "cost": 1}):
            kit.publish("asked", data)
        kit.run_to_the_end()
        (dead,) = kit.dead_letters
    assert sorted(starts) == [("a", 0), ("a", 3), ("b", 0)]
    assert "the key function of the limit 'users' raised KeyError" in str(dead)


def test_a_periodic_call_is_charged(app, asks, kit):
    app.outbox.schedule_task("often", asks.task().s("a", 25), every="10m")
    kit.run_for("61m")
    assert asks.minutes("a") == [10, 35, 60]


def test_a_schedule_stores_a_queue_that_the_previous_release_claims_from(app, asks, kit):
    app.outbox.schedule_task("often", asks.task().s("a", 1).set(queue="celery"), every="10m")
    (schedule,) = kit.outbox.twin.storage.documents("schedules").values()
    assert "celery#limit:ask" in str(schedule)


def test_a_call_that_an_operator_repeats_is_charged(app, asks, kit):
    result = asks.task().delay("a", 3)
    kit.run_to_the_end()
    app.outbox.find_tasks(result.id).change("again", **WHO)
    kit.run_to_the_end()
    assert asks.minutes("a") == [0, 3]
    asks.assert_charged("a", 3)


def test_a_row_of_a_sql_transaction_has_the_charges(asks):
    call = build_call(asks.task(), "default", ("Ann", 3), {}, {})
    (relayed,) = decode_row(encode_row([call]), timedelta(0))
    assert [(charge.key.text, charge.cost) for charge in relayed.charges] == [("ann", 3)]
    assert relayed.charges == call.charges


def test_a_broker_message_is_stored_even_if_its_key_is_invalid(app, asks, kit):
    asks.task()
    messages = []
    for number, args in enumerate([("a", 3), (7,)]):
        fields = {"id": f"m{number}", "args": args, "kwargs": {}, "delivery_info": {"priority": 0}}
        messages.append(Received("ask", fields["id"], "celery", "json", encode_message(fields, "json", 1_000)))
    assert store_received(app, messages) == ["", ""]
    kit.run_to_the_end()
    kit.assert_dead("ask", says="the key function of the limit 'users' raised AttributeError")
    asks.assert_charged("a", 3)


@pytest.mark.parametrize("text", ["", "x" * 400_000], ids=["small", "large"])
def test_calls_by_name_are_charged_without_using_an_attempt(asks, kit, text):
    asks.task()
    for user in "aab":
        asks.by_name(user, 3, kwargs={"text": text})
    ran = kit.run_to_the_end()
    assert sorted(asks.starts) == [("a", 0), ("a", 3), ("b", 0)]
    assert {one.attempts for one in ran} == {0}


def test_calls_by_name_keep_the_order_of_their_ordering_key(asks, kit):
    asks.task(ordering_key=lambda *_: "one")
    for user in "aabc":
        asks.by_name(user, 3)
    kit.run_to_the_end()
    assert asks.starts == [("a", 0), ("a", 3), ("b", 3), ("c", 3)]


def test_a_call_by_name_with_an_invalid_key_is_kept_and_can_be_retried(app, asks, kit):
    users = {}
    asks.task(limit=asks.limit.using(key=lambda user, _cost: users[user], cost=cost_of))
    result = asks.by_name("a", 3)
    kit.run_to_the_end()
    kit.assert_dead("ask", says="the key function of the limit 'users' raised KeyError")
    users["a"] = "a"
    app.outbox.find_tasks(result.id).change("retry", **WHO)
    kit.run_to_the_end()
    asks.assert_charged("a", 3)


def test_an_expired_call_by_name_needs_no_key(asks, kit):
    asks.task()
    asks.by_name(7, expires=1)
    kit.advance("5s")
    kit.run_to_the_end()
    assert [one["outcome"] for one in asks.stored()] == ["expired"]


def test_a_call_without_attempts_fails_instead_of_waiting_for_its_key(app, asks, kit):
    asks.task()
    asks.by_name("a")
    attempts = app.outbox.runtime.limits.max_effect_attempts
    kit.outbox.twin.database["trigger_effects"].update_many({}, {"$set": {"attempts": attempts}})
    kit.run_to_the_end()
    kit.assert_dead("ask")
    assert asks.starts == []


def test_waiting_and_suspended_calls_get_the_keys_that_their_task_gains(app, asks, kit):
    @app.task(name="ask", bind=True, limit=Limit("account", concurrency=5))
    def ask(self, user, cost):
        self.step.run("first", asks.note, "first")
        self.step.sleep("pause", "1m")
        self.step.run("second", asks.note, user)

    ask.delay("a", 3)
    kit.drain_and_run_all()
    ask.apply_async(("a", 3), countdown=120)
    flow = Flow(limit=asks.use)
    app.tasks["ask"].outbox_flow = flow
    app.outbox.runtime.tasks.get("ask").flow = flow
    kit.run_to_the_end()
    assert asks.starts == [("first", 0), ("a", 1), ("first", 4), ("a", 7)]


def test_two_versions_of_a_task_keep_each_others_charges(asks):
    tokens = Limit("tokens", rate_limit="1/s")
    old = Flow(limit=[asks.use, tokens.using(cost=2)])
    new = Flow(limit=[asks.limit.using(key=user_of), Limit("hosts", concurrency=1, per_key=True).using(key=user_of)])
    request = {"args": ["a", 3], "kwargs": {}}
    for first, second in ((old, new), (new, old)):
        charges = completed_charges(second, completed_charges(first, (), request), request)
        assert not first.lacks_charges(charges)
        assert not second.lacks_charges(charges)


def test_a_batch_pays_for_all_its_calls(app, asks, kit):
    tokens = Limit("tokens", rate_limit="1/m")

    @app.task(name="ask", batch=Batch(size=3), limit=tokens.using(cost=lambda cost: cost))
    def ask(calls):
        asks.note(len(calls))

    for cost in (1, 2, 4):
        ask.delay(cost)
    kit.run_to_the_end()
    asks.by_name(5)
    kit.run_to_the_end()
    ask.delay(1)
    kit.run_to_the_end()
    assert asks.starts == [(3, 0), (1, 7), (1, 12)]


# Merged calls


def at_once(task, *args):
    task.delay(*args)


def in_a_batch(task, *args):
    with task.app.outbox.batch():
        task.delay("c", 9)
        task.delay(*args)


def by_name(task, *args):
    remote_task(task.app, task.name).apply_async(args)


def staged(task, *args):
    task.app.task(name="sender", transactional=True)(lambda: task.delay(*args).id).delay()


@pytest.mark.long_variants
@pytest.mark.parametrize("send", [at_once, in_a_batch, by_name, staged])
@pytest.mark.parametrize("is_parked", [False, True])
def test_a_newer_debounced_call_gives_its_key_and_cost_to_the_task(asks, kit, send, is_parked):
    task = asks.task(unique_key="one", debounce="1s")
    asks.task("costly").delay("a", 100)
    task.delay("a", 2)
    if is_parked:
        kit.run_for("5s")
        assert ["line" in one for one in asks.stored()] == [True]
    send(task, "b", 3)
    kit.run_for("10s")
    assert sorted(asks.starts) == [("a", 0), ("b", 0)]
    assert not any("line" in one for one in asks.stored())
    asks.assert_charged("b", 3)


def test_debounced_calls_that_are_stored_together_have_the_last_charges(asks):
    in_a_batch(asks.task(unique_key="one", debounce="1s"), "b", 3)
    assert [(charge.key.text, charge.cost) for one in asks.stored() for charge in read_charges(one)] == [("b", 3)]


def test_a_unique_task_keeps_the_charges_of_its_own_arguments(asks, kit):
    task = asks.task(unique_key="one")
    task.delay("a", 2)
    task.delay("b", 9)
    kit.run_to_the_end()
    assert asks.starts == [("a", 0)]
    asks.assert_charged("a", 2)


@pytest.mark.parametrize(("user", "minutes"), [("a", [0, 1, 6]), ("b", [0, 5])])
def test_a_retry_that_takes_newer_debounced_arguments_pays_for_them(app, asks, kit, user, minutes):
    @app.task(name="ask", bind=True, limit=asks.use, unique_key="one", debounce="1s")
    def ask(self, who, cost):
        asks.note(who)
        if len(asks.starts) == 1:
            ask.apply_async((user, 5), countdown=20)
            raise self.retry(countdown=5)

    ask.delay("a", 1)
    kit.run_to_the_end()
    assert asks.minutes(user) == minutes
