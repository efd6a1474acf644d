"""Operators' changes of whole limits and of their tenants, on the test kit's clock."""

from decimal import Decimal

import pytest

from outbox_core import Limit, LimitNotFoundError
from outbox_core.engine.model.flow import Flow
from outbox_core.engine.store.audit import MongoAuditLog
from tests.engine.limits.sharing import Api, call

pytestmark = [pytest.mark.promise("F06", "F07"), pytest.mark.usefixtures("own_limits")]

WHO = {"by": "ann", "why": "a test"}


@pytest.fixture
def api(app, kit):
    return Api(app, kit)


def test_an_override_wins_until_it_is_reset(app, api, kit):
    call(api.task("a", limit=Limit("api", rate_limit="1/h")), 5)
    assert app.outbox.set_limit("api", rate_limit="1/m", **WHO)
    assert not app.outbox.set_limit("a", rate_limit="1/m", **WHO)
    kit.run_for("150s")
    assert [app.outbox.reset_limit("api", **WHO) for _ in range(2)] == [True, False]
    kit.run_to_the_end()
    assert api.times() == [0, 60, 120, 3_720, 7_320]
    records = app.outbox.tenant("default").part(MongoAuditLog).rows(subject="api")
    assert [(one.code, one.by, one.why) for one in records] == [
        (f"limit:{one}", *WHO.values()) for one in ("reset", "set")
    ]
    assert records[1].detail == {"to": "rate_limit=1/m across all tenants"}


@pytest.mark.parametrize(("values", "started"), [({}, 2), ({"burst": 5}, 5)])
def test_a_lower_rate_lowers_the_burst_unless_one_is_given(app, api, kit, values, started):
    call(api.task("a", limit=Limit("api", rate_limit="10/m", burst=20)), 20)
    app.outbox.set_limit("api", rate_limit="1/m", **values, **WHO)
    kit.run_for("10s")
    assert len(api.starts) == started


def test_a_rate_may_be_a_decimal(app, api):
    api.task("a", limit=Limit("api", rate_limit=Decimal("0.5"))).delay()
    app.outbox.set_limit("api", rate_limit=Decimal("1.5"), **WHO)
    assert app.outbox.limit("api").setting.rate_limit == "1.5"


def test_a_task_that_has_gained_a_limit_is_not_found_by_its_old_override(app, api):
    api.task("a").delay()
    app.outbox.set_limit("a", rate_limit="1/m", **WHO)
    app.outbox.tasks.get("a").flow = Flow(limit=Limit("api", concurrency=1))
    app.outbox.hold_limit("a", "1h", **WHO)
    assert app.outbox.reset_limit("a", **WHO)
    assert [(one.name, one.state) for one in app.outbox.limits()] == [("api", "held")]


def test_a_task_and_a_limit_with_one_name_are_changed_separately(app, api):
    api.task("a", limit=Limit("b", rate_limit="1/s")).delay()
    api.task("b").delay()
    app.outbox.set_limit("task:b", rate_limit="5/s", **WHO)
    app.outbox.set_limit("b", rate_limit="2/s", **WHO)
    assert {one.name: one.setting.rate_limit for one in app.outbox.limits()} == {"task:b": "5/s", "b": "2/s"}


def test_an_operator_limits_a_task_that_has_no_limit_and_lifts_one_that_has(app, api, kit):
    call(api.task("a"), 2, tenant="acme")
    call(api.task("b", rate_limit="1/h"), 2, tenant="other")
    app.outbox.set_limit("a", rate_limit="1/m", **WHO)
    app.outbox.set_limit("b", rate_limit=None, **WHO)
    kit.run_to_the_end()
    assert (api.times("acme"), api.times("other")) == ([0, 60], [0, 0])


def test_an_operator_changes_holds_and_releases_one_tenant_or_all(app, api, kit):
    task = api.task("a", limit=Limit("api", rate_limit="1/m", per_tenant=True))
    task.apply_async(("1h",), tenant="held")
    for tenant in ("big", "held", "other"):
        call(task, 2, tenant=tenant)
    app.outbox.set_limit("api", "big", burst=2, **WHO)
    app.outbox.hold_limit("api", "10s", **WHO)
    kit.run_for("5m")
    assert app.outbox.limit("api").state == "1 tenant held, overridden"
    assert app.outbox.release_limit("api", **WHO)
    kit.run_to_the_end()
    assert [api.times(one) for one in ("big", "held", "other")] == [[10, 10], [10, 300, 360], [10, 70]]


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("words", "code", "says"),
    [
        ("set appi --rate 1/s", 1, "did you mean api?"),
        ("set api", 2, "give --rate-limit, --burst or --concurrency"),
        ("set api --rate fast", 2, "rate_limit: 'fast' is not a rate"),
        ("set api --concurrency 0", 2, "concurrency: 0 must be"),
        ("set api --burst many", 2, "burst: 'many' must be"),
        ("set api --rate none --burst 5", 2, "burst: needs a rate_limit"),
        ("set api --rate 1/s --tenant acme", 2, "not per tenant"),
        ("hold api --for 0", 2, "must be above 0"),
        ("hold free --for 1h", 2, "use `outbox tasks pause`"),
    ],
)
def test_a_mistaken_command_changes_nothing(app, api, cli, words, code, says):
    api.task("a", limit=Limit("api", rate_limit="1/m")).delay()
    api.task("free").delay()
    assert says in cli("limits", *words.split(), "--why", "a test", code=code)
    assert [one.state for one in app.outbox.limits()] == ["active"]


def test_the_command_shortens_a_hold_only_with_yes(app, api, cli):
    api.task("a", limit=Limit("api", rate_limit="1/m")).delay()
    app.outbox.hold_limit("api", "1h", **WHO)
    until = app.outbox.limit("api").setting.held_until
    assert "add --yes" in cli("limits", "hold", "api", "--for", "5m", "--why", "a test", code=2)
    assert app.outbox.limit("api").setting.held_until == until
    cli("limits", "hold", "api", "--for", "5m", "--why", "a test", "--yes")
    assert app.outbox.limit("api").setting.held_until < until


def test_the_hold_of_a_whole_limit_is_no_longer_hold_of_its_tenant(app, api, cli):
    api.task("a", limit=Limit("api", rate_limit="1/m", per_tenant=True)).delay()
    app.outbox.hold_limit("api", "2h", **WHO)
    assert "warning" not in cli("limits", "hold", "api", "--tenant", "acme", "--for", "1h", "--why", "a test")


def test_commands_show_a_limit_and_why_a_call_waits(app, api, kit, cli):
    limit = Limit("api", rate_limit="1/m")
    results = call(api.task("a", limit=limit), 4)
    api.task("b", concurrency=2).delay()
    kit.drain_and_run_all()
    listed = [(one["name"], one["started"], one["waiting"]) for one in cli("limits", "--json")["limits"]]
    assert listed == [("api", 1, 3), ("b", 1, 0)]
    (reason,) = [one for one in app.outbox.task(results[-1].id).reasons if "limit" in one]
    assert reason.startswith(
        "it shares the limit api, rate_limit=1/m across all tenants, and the next start is in 60 s"
    )
    assert "it may start at 2030-01-01 00:02:59Z at the earliest" in reason
    held = cli("limits", "hold", "api", "--for=1h", "--by=ann", "--why=down")
    assert "the limit is held until 2030-01-01 01:00:00" in held
    shown = " ".join(cli("tasks", "show", results[-1].id).split())
    assert "held until 2030-01-01 01:00:00Z by ann: down" in shown
    assert "it may start at 2030-01-01 01:00:00Z at the earliest" in shown
    assert "api is now rate_limit=5/s" in cli("limits", "set", "api", "--rate=5/s", "--why=a larger plan")
    assert "held, overridden" in cli("limits")
    assert "a larger plan" in cli("limits", "show", "api")
    assert cli("limits", "reset", "api", "--why=over", "--json")["limit"]["setting"]["rate_limit"] == "1/m"
    with pytest.raises(LimitNotFoundError):
        app.outbox.limit("outbox.map")
