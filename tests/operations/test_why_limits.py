"""A task's page says which limit and key it waits for, and its advice changes only that key or tenant."""

import re
import shlex
from datetime import timedelta

import pytest

from outbox_core import Limit
from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.engine.limits.quotas import BURST_S
from outbox_core.engine.model.workers import limit_fields
from outbox_core.flower.display import with_code
from outbox_core.operations.explain import waiting as ahead
from outbox_core.operations.explain.history import moment
from outbox_core.operations.masking import ShownCharge, for_display
from tests.harness.workers import report
from tests.operations.parking import WHO, crawler, mongo_crawler  # noqa: F401 - fixtures

# ruff: noqa: F811 - the imported fixtures

pytestmark = [pytest.mark.usefixtures("own_limits"), pytest.mark.quick, pytest.mark.promise("O02")]


def reasons(crawler, result):
    outbox = crawler.outbox
    outbox.store.workers.record(report(**limit_fields(outbox.runtime.declared_quotas())))
    return outbox.task(result.id).reasons


def advice(reason):
    (command,) = re.findall(r"`outbox ([^`]+)`", reason)
    return shlex.split(command)


@pytest.mark.parametrize("crawler", ["memory"], indirect=True)
@pytest.mark.parametrize("is_parked", [True, False])
def test_the_limit_the_key_and_the_time_are_named(crawler, kit, is_parked):
    fetch = crawler.define()
    crawler.park("b", 3)
    crawler.park("a", 1)
    second = fetch.delay("a")
    starts_at = moment(kit.now + timedelta(minutes=20, seconds=-BURST_S))
    if is_parked:
        kit.advance(1)
        crawler.work()
    assert reasons(crawler, second) == (
        (
            "it shares the limit hosts, rate_limit=6/h per key; its key is 'a', and the next start is in 10 min; "
            f"1 call with that key is ahead of it; it may start at {starts_at} at the earliest; "
            "`outbox limits set hosts --key a` changes that"
        ),
    )
    assert reasons(crawler, second)[0] in crawler.outbox.explain("default", effect=crawler.row(second)["_id"]).row.text


def test_each_limit_that_refuses_is_named_beginning_with_the_longest_wait(crawler):
    tokens = Limit("tokens", rate_limit="60/m").using(cost=lambda _host, cost: cost)
    fetch = crawler.define(tokens, Limit("free", rate_limit="1/s", burst=1_000))
    fetch.delay("a", 7_200)
    crawler.work()
    waiting = fetch.delay("a", 5)
    debt, key = reasons(crawler, waiting)
    assert re.search(r"limit tokens, .* in (2\.0 h|120 min), because a cost of 7,[12]\d\d is still owed", debt)
    assert (advice(debt), advice(key)) == (["limits", "set", "tokens"], ["limits", "set", "hosts", "--key", "a"])
    assert crawler.outbox.task(waiting.id).limits == [ShownCharge("hosts", "a", None), ShownCharge("tokens", None, 5)]
    assert len(reasons(crawler, fetch.delay("b", 5))) == 1


def test_a_full_key_names_its_running_calls(crawler):
    fetch = crawler.define(concurrency=1)
    running = fetch.delay("a")
    outbox = crawler.outbox
    assert Admission.of(outbox.store, outbox.runtime, "#keyed:#limit:job").claim(["default"], 1).claim.effects
    (reason,) = reasons(crawler, fetch.delay("a"))
    assert f"its key is 'a', in use by {running.id}; it is the next call with that key; it may start when a" in reason
    assert reasons(crawler, fetch.delay("b"))[0].startswith("a worker should take it shortly")


@pytest.mark.parametrize("is_open", [True, False])
def test_a_shared_rate_is_named_with_the_keys_that_take_turns(crawler, is_open):
    fetch = crawler.define(Limit("api", rate_limit="1/m"), concurrency=5)
    heavy = [fetch.delay(host) for host in "abc" for _ in range(60)]
    if not is_open:
        crawler.work()
    light = reasons(crawler, fetch.delay("light"))[0]
    assert light.startswith("it shares the limit api, rate_limit=1/m")
    assert "3 other keys take turns with its key, and may be ahead of it; it is the next call with that key" in light
    assert any(re.search(r"3 other keys .*; 5[89] calls with that key", one) for one in reasons(crawler, heavy[-1]))


def test_only_some_of_many_keys_are_counted(crawler, monkeypatch):
    monkeypatch.setattr(ahead, "_KEY_READS", 2)
    monkeypatch.setattr(ahead, "_CALLS_PER_READ", 3)
    fetch = crawler.define(concurrency=5)
    calls = [fetch.delay(host) for host in "abcdefghij"]
    assert re.search("at least [56] other keys take turns", reasons(crawler, calls[-1])[0])


def test_an_open_limit_is_named_if_the_calls_ahead_will_use_it_up(crawler):
    job = crawler.app.task(name="job", rate_limit="1/h")(lambda: None)
    first = job.delay()
    crawler.clock.advance(timedelta(seconds=1))
    assert "the calls ahead of it will use that up; 1 of its tenant's tasks" in reasons(crawler, job.delay())[0]
    assert reasons(crawler, first) == ("a worker should take it shortly; it is its tenant's next task",)


@pytest.mark.parametrize(
    "scope", [{}, {"tenant": "acme"}, {"tenant": "acme", "key": "a"}], ids=["whole", "tenant", "key"]
)
def test_a_hold_is_released_where_it_was_made(crawler, scope):
    fetch = crawler.define(concurrency=1, per_tenant=True)
    crawler.outbox.hold_limit("hosts", "1h", **scope, **WHO)
    (reason,) = reasons(crawler, fetch.apply_async(["a"], tenant="acme"))
    assert re.search(r"held until .* by ann", reason)
    options = [word for name, value in scope.items() for word in (f"--{name}", value)]
    assert advice(reason) == ["limits", "release", "hosts", *options]


def test_the_override_of_a_tenant_is_named_and_the_advice_is_for_that_tenant(crawler):
    job = crawler.app.task(name="job", rate_limit="100/s", per_tenant=True)(lambda: None)
    crawler.outbox.set_limit("job", "acme", rate_limit="1/h", by="ann", why="free plan")
    job.apply_async(tenant="acme")
    crawler.work()
    waiting = [job.apply_async(tenant="acme") for _ in range(3)]
    crawler.work()
    reason = reasons(crawler, job.apply_async(tenant="acme"))[0]
    assert reason.startswith("it is limited to rate_limit=1/h per tenant (overridden by ann: free plan), and the next")
    assert f"{len(waiting)} of its tenant's tasks are ahead" in reason
    assert advice(reason) == ["limits", "set", "job", "--tenant", "acme"]


@pytest.mark.long
@pytest.mark.parametrize(
    "key", ["a.example", None, "--all", "it's $(b); <b>", "two  spaces", "`rm`", "\x1b[2J\n", "k" * 200 + "1"], ids=repr
)
def test_the_printed_advice_frees_only_its_key(mongo_crawler, cli, key):
    crawler = mongo_crawler
    crawler.define()
    (other,) = crawler.park("k" * 200)
    (parked,) = crawler.park(key)
    reason = reasons(crawler, parked)[0]
    assert with_code(reason).count("<") == 2, "only the command is markup"
    shown = cli("tasks", "show", parked.id)
    assert "\x1b" not in shown
    (line,) = [line for line in shown.splitlines() if line.startswith("because")]
    cli(*advice(line), "--rate-limit", "100/s", "--why", "test")
    crawler.after(timedelta(seconds=1))
    assert (crawler.row(parked)["state"], crawler.row(other)["state"]) == ("done", "pending")


@pytest.mark.long
@pytest.mark.parametrize(
    ("key", "options"),
    [
        pytest.param(lambda _user, api_key: api_key, {}, id="a secret argument"),
        pytest.param(lambda _user, api_key: api_key[:4].upper(), {}, id="a part of one"),
        pytest.param(lambda _user, api_key: f"redis://me:{api_key}@host", {}, id="a URL"),
        pytest.param(lambda user, _api_key: f"hush-{user}", {"argsrepr": "(...)"}, id="argsrepr"),
    ],
)
def test_a_key_is_hidden_where_the_arguments_are(mongo_crawler, cli, key, options):
    crawler = mongo_crawler
    limit = Limit("hosts", rate_limit="6/h", per_key=True).using(key=key)
    job = crawler.app.task(name="job", limit=limit)(lambda _user, api_key: len(api_key))
    results = [job.apply_async(["ann", "hush-1234"], **options) for _ in range(2)]
    crawler.work()
    (parked,) = [result for result in results if crawler.row(result)["state"] == "pending"]
    assert "its key is (hidden)" in reasons(crawler, parked)[0]
    row = crawler.row(parked)
    shown = cli("tasks", "show", parked.id) + str(cli("tasks", "show", parked.id, "--json"))
    shown += str(for_display(row)["limits"])
    assert "hush" not in shown.lower()
    assert row["limits"][0]["digest"] not in shown + str(for_display(row))


def test_a_key_beside_a_secret_argument_is_shown_with_the_cost(mongo_crawler, cli):
    fetch = mongo_crawler.define(Limit("tokens", rate_limit="60/m").using(cost=1_500))
    shown = cli("tasks", "show", fetch.delay("a.example", {"password": "hush-1234"}).id)
    assert re.findall(r"^limit +(.*)", shown, re.MULTILINE) == ["hosts: key 'a.example'", "tokens: cost 1,500"]
