"""What operators see and change of one key of a limit, on the test kit's clock."""

from datetime import UTC, datetime, timedelta

import pytest

from outbox_core import InvalidInputError, Limit, TransientError
from outbox_core.engine.limits.charges import Key
from outbox_core.engine.model.flow import Flow
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.operations.limits import changing

pytestmark = [pytest.mark.promise("F06", "F07"), pytest.mark.usefixtures("own_limits")]

WHO = {"by": "ann", "why": "a test"}
START = datetime(2030, 1, 1, tzinfo=UTC)
ODD_KEYS = ["", " a ", "a|b", "$limit", "<b>\x1b[2J\n", "[bold]", "x" * 300, 7]


class Plans:
    """A task whose calls are limited for each customer, and may report a cost or hold their limit."""

    def __init__(self, app, kit, **values):
        self.outbox, self.kit = app.outbox, kit
        self.starts = []
        self.limit = Limit("plan", per_key=True, **({"rate_limit": "1/h"} | values))

        @app.task(name="report", bind=True, limit=self.limit.using(key=lambda customer, **_: customer))
        def report(task, customer, cost=None, hold=None):
            self.starts.append((customer, round((kit.now - START).total_seconds())))
            if cost:
                task.report_cost(self.limit, cost)
            if hold:
                task.hold_limit(hold)

        self.task = report

    def send(self, *customers, tenant=None, **options):
        for customer in customers:
            self.task.apply_async((customer,), options, tenant=tenant)

    def times(self, customer):
        return [at for owner, at in self.starts if owner == customer]

    def stored(self, *collections):
        tables = self.outbox.store.storage.tables
        return repr([tables.get(name) for name in collections])


@pytest.fixture
def plans(app, kit):
    return Plans(app, kit)


def test_an_override_of_one_key_reaches_its_parked_calls_and_no_others(plans, kit):
    plans.send(*["gold", "free"] * 3)
    kit.run_for("10s")
    assert plans.outbox.limit("plan").waiting == 4
    assert [plans.outbox.set_limit("plan", key="gold", rate_limit="1/s", **WHO) for _ in range(2)] == [True, False]
    kit.run_for("10s")
    assert (plans.times("gold"), plans.times("free")) == ([0, 10, 11], [0])
    assert [(one.key, one.rate_limit) for one in plans.outbox.limit("plan").keys] == [("gold", "1/s")]
    assert plans.outbox.limit("plan", key="free").setting.rate_limit == "1/h"
    assert [(one.name, one.waiting) for one in plans.outbox.limits(key="free")] == [("plan", 2)]


@pytest.mark.long_variants
@pytest.mark.parametrize("change", ["set", "release", "reset"])
def test_a_repeated_command_wakes_the_calls_that_a_killed_one_did_not(plans, kit, monkeypatch, change):
    outbox = plans.outbox
    if change == "release":
        outbox.set_limit("plan", key="gold", rate_limit="1/s", **WHO)
        outbox.hold_limit("plan", "1h", key="gold", **WHO)
    elif change == "reset":
        outbox.set_limit("plan", rate_limit="1/s", **WHO)
        outbox.set_limit("plan", key="gold", rate_limit="1/h", **WHO)
    plans.send("gold", "gold")
    kit.run_for("10s")
    values = {"rate_limit": "1/s"} if change == "set" else {}

    def killed(_keys):
        raise TransientError("killed")

    with monkeypatch.context() as patch:
        patch.setattr(outbox.store.lines, "wake", killed)
        patch.setattr(outbox.store.limiters, "release", killed)
        with pytest.raises(TransientError):
            getattr(outbox, f"{change}_limit")("plan", key="gold", **values, **WHO)
    kit.run_for("10s")
    assert len(plans.starts) < 2
    assert not getattr(outbox, f"{change}_limit")("plan", key="gold", **values, **WHO)
    kit.run_for("10s")
    assert len(plans.starts) == 2


def test_a_shorter_hold_of_a_key_replaces_a_longer_one(plans, kit):
    plans.outbox.hold_limit("plan", "1h", key="gold", **WHO)
    plans.send("gold", "free")
    kit.run_for("10s")
    plans.outbox.hold_limit("plan", "20s", key="gold", **WHO)
    kit.run_to_the_end()
    assert plans.starts == [("free", 0), ("gold", 30)]


def test_a_plain_key_is_stored_only_with_its_override(plans):
    outbox = plans.outbox
    plans.send("other")
    outbox.hold_limit("plan", "1h", key="ann@example.com", **WHO)
    assert "example.com" not in plans.stored("limiters", "run_audit")
    (held,) = outbox.limit("plan").keys
    assert (held.key, held.key_digest) == (None, Key.of("ann@example.com").digest)
    outbox.set_limit("plan", key="ann@example.com", rate_limit="1/s", **WHO)
    assert outbox.release_limit("plan", key_digest=held.key_digest, **WHO)
    assert outbox.limit("plan", key_digest=held.key_digest).setting.key == "ann@example.com"
    assert outbox.reset_limit("plan", key="ann@example.com", **WHO)
    assert "example.com" not in plans.stored("limiters", "run_audit")
    records = outbox.tenant("default").part(MongoAuditLog).rows(subject="plan")
    assert [one.detail["key_digest"] for one in records] == [held.key_digest] * 4


def test_an_override_by_digest_takes_the_key_from_a_call(plans, kit):
    plans.send("gold", "gold")
    kit.run_for("10s")
    plans.outbox.set_limit("plan", key_digest=Key.of("gold").digest, rate_limit="1/s", **WHO)
    kit.run_to_the_end()
    assert [one.key for one in plans.outbox.limit("plan").keys] == ["gold"]


@pytest.mark.long_variants
@pytest.mark.parametrize("key", ODD_KEYS, ids=range(len(ODD_KEYS)))
def test_any_key_can_be_changed_and_is_printed_as_text(plans, kit, cli, key):
    sent = None if key == "" else key
    plans.send(sent, sent, "other", "other")
    kit.run_for("10s")
    label = repr(Key.of(key).text) if key else "'' (None)"
    assert f"key {label}" in cli("limits", "show", "plan")
    assert f"key {label}" in cli("limits")
    assert f"plan for key {label} is now" in cli("limits", "set", "plan", "--key", str(key), "--rate=1/s", "--why=paid")
    kit.run_for("10s")
    assert (plans.times(sent), plans.times("other")) == ([0, 10], [0])
    assert [one["key"] for one in cli("limits", "show", "plan", "--json")["limit"]["keys"]] == [Key.of(key).text]
    assert cli("limits", "--key", str(key), "reset", "plan", "--why=over", "--json")["changed"]


def test_a_limit_per_tenant_and_key_is_changed_for_a_tenant_or_for_one_of_its_keys(app, kit):
    plans = Plans(app, kit, per_tenant=True)
    outbox = app.outbox
    plans.send("ann", "ann", "bob", "bob", tenant="acme")
    plans.send("cy", "cy", tenant="other")
    kit.run_for("10s")
    with pytest.raises(InvalidInputError, match="give the tenant with the key"):
        outbox.set_limit("plan", key="ann", rate_limit="1/s", **WHO)
    outbox.set_limit("plan", "acme", key="ann", rate_limit="1/s", **WHO)
    outbox.set_limit("plan", "acme", rate_limit="1/m", **WHO)
    outbox.set_limit("plan", "other", key="ann", rate_limit="5/s", **WHO)
    assert [(use.setting.key, use.waiting) for use in outbox.limit("plan", "other").busiest] == [("cy", 1)]
    kit.run_to_the_end()
    assert [plans.times(one) for one in ("ann", "bob", "cy")] == [[0, 10], [0, 60], [0, 3_600]]
    assert [one.whose for one in outbox.limit("plan", "acme").keys] == ["tenant acme and key 'ann'"]
    for tenant in ("acme", "other"):
        outbox.hold_limit("plan", "1h", tenant, key="ann", **WHO)
    assert outbox.release_limit("plan", "acme", **WHO)
    assert [one.tenant_id for one in outbox.limit("plan").keys if one.held_until] == ["other"]


def test_releasing_a_whole_limit_ends_the_holds_of_all_keys_in_pages(app, kit, monkeypatch):
    plans = Plans(app, kit, rate_limit="100/s")
    monkeypatch.setattr(changing, "PAGE", 2)
    monkeypatch.setattr(changing, "MAX_HELD", 3)
    plans.send(*"abcdefg", hold="1h")
    kit.run_for("1s")
    app.outbox.hold_limit("plan", "1h", key="a", **WHO)
    plans.send(*"abcdefg")
    kit.run_for("9s")
    assert app.outbox.limit("plan").state == "7 keys held"
    assert [app.outbox.release_limit("plan", **WHO) for _ in range(2)] == [True, False]
    kit.run_to_the_end()
    assert sorted(plans.starts[7:]) == [(one, 10) for one in "abcdefg"]


@pytest.mark.parametrize(("part", "freed"), [({"key": "a"}, "a"), ({}, "abc")])
def test_reset_forgives_the_debt_of_a_wrong_cost(app, kit, cli, monkeypatch, part, freed):
    plans = Plans(app, kit, rate_limit="1/s")
    monkeypatch.setattr(changing, "PAGE", 2)
    plans.send(*"abc", cost=1e6)
    plans.send(*"abc")
    kit.run_for("10s")
    setting = app.outbox.limit("plan", key="a").setting
    assert setting.debt == pytest.approx(1e6, abs=20)
    assert abs(setting.next_start_at - START - timedelta(seconds=1e6)) < timedelta(seconds=1)
    assert setting.debt_text in cli("limits", "show", "plan")
    assert "in debt" in cli("limits", "--key=a")
    assert not app.outbox.release_limit("plan", **part, **WHO)
    assert [app.outbox.reset_limit("plan", **part, **WHO) for _ in range(2)] == [True, False]
    kit.run_for("1m")
    assert sorted(plans.starts[3:]) == [(one, 10) for one in freed]
    assert app.outbox.tenant("default").part(MongoAuditLog).rows(subject="plan")[0].detail["debt"] == "forgiven"


def test_reset_forgives_the_debt_of_a_limit_without_keys(app, kit):
    tokens = Limit("tokens", rate_limit="1/s")
    task = app.task(name="ask", limit=tokens.using(cost=lambda cost: cost))(lambda cost: cost)
    task.delay(1e9)
    waiting = task.delay(1)
    kit.run_for("10s")
    assert (app.outbox.limit("tokens").state, waiting.ready()) == ("in debt", False)
    assert app.outbox.reset_limit("tokens", **WHO)
    kit.run_for("5s")
    assert waiting.ready()


def test_the_starts_of_a_key_are_reported_as_a_minimum(app, kit):
    plans = Plans(app, kit, rate_limit="100/s")
    plans.send(*"aab")
    kit.run_for("40s")
    app.outbox.store.limiters.delete_idle()
    assert app.outbox.limit("plan").started_text == "3 in the last 100 s"
    assert app.outbox.limit("plan", key="a").started_text == "at least 0 in the last 100 s"


@pytest.mark.usefixtures("kit")
def test_the_name_of_a_task_with_several_limits_selects_its_own_or_is_refused(app):
    limits = [Limit("requests", rate_limit="1/s"), Limit("slots", concurrency=2)]
    app.task(name="ask", limit=limits)(lambda: None).delay()
    app.task(name="tell", limit=limits, rate_limit="1/m")(lambda: None).delay()
    with pytest.raises(InvalidInputError, match="ask has several limits; name one of them: requests, slots"):
        app.outbox.set_limit("ask", rate_limit="2/s", **WHO)
    app.outbox.set_limit("tell", rate_limit="2/m", **WHO)
    listed = [(one.name, one.state, one.waiting) for one in app.outbox.limits()]
    assert listed == [("requests", "active", 2), ("slots", "active", 2), ("tell", "overridden", 1)]


@pytest.mark.parametrize("limit", [None, "per_tenant"])
def test_the_override_of_a_key_can_be_removed_after_the_code_has_changed(plans, cli, monkeypatch, limit):
    plans.send("gold")
    plans.outbox.set_limit("plan", key="gold", rate_limit="1/s", **WHO)
    monkeypatch.setattr("outbox_core.engine.limits.quotas._defined", {})
    plans.outbox.tasks.get("report").flow = Flow(limit=limit and Limit("plan", concurrency=1, per_tenant=True))
    assert [[key.key for key in one.keys] for one in plans.outbox.limits()] == [["gold"]]
    assert cli("limits", "reset", "plan", "--key=gold", "--why=unused", "--json")["changed"]
    assert "gold" not in plans.stored("limiters")


@pytest.mark.parametrize(
    ("words", "says"),
    [
        ("set whole --key a --rate 1/s --why x", "the limit whole is not per key"),
        ("set plan --key a --tenant acme --rate 1/s --why x", "the limit plan is not per tenant"),
        ("hold plan --key-digest gold --for 1h --why x", "must be 24 hexadecimal digits"),
        (f"reset plan --key a --key-digest {'0' * 24} --why x", "not both"),
        ("show plan --after 5", "after: '5' is not a value"),
    ],
)
def test_a_mistaken_command_changes_nothing(app, plans, cli, words, says):
    plans.send("a")
    app.task(name="other", limit=Limit("whole", concurrency=1))(lambda: None).delay()
    assert says in cli("limits", *words.split(), code=2)
    assert [one.state for one in app.outbox.limits()] == ["active", "active"]


def test_a_key_of_another_type_is_refused(plans):
    plans.send("a")
    with pytest.raises(InvalidInputError, match="a key must be a string"):
        plans.outbox.set_limit("plan", key=["a"], rate_limit="1/s", **WHO)
