"""Stale overrides, and observers without consumers."""

from contextlib import closing

import pytest

from outbox_core import Limit
from outbox_core.observers.consumers import Start
from outbox_core.observers.observers import Observer, observers
from outbox_core.outbox import Outbox
from tests.checks.installed import doctors_checks, installed
from tests.checks.overrides import OPERATOR, define, override


@pytest.mark.parametrize(("strict", "status"), [(False, "warning"), (True, "error")])
@pytest.mark.parametrize(("rate_limit", "tenant"), [("2/s", None), (None, None), ("2/s", "acme")])
def test_stale_override_fires_until_it_is_confirmed(app_settings, strict, status, rate_limit, tenant):
    override(app_settings, tenant, per_tenant=bool(tenant))
    with installed(app_settings, strict=strict) as app:
        define(app, rate_limit=rate_limit, concurrency=4, per_tenant=bool(tenant))
        found = doctors_checks(app.outbox)
        assert found.status == status
        assert "[stale-override:sync]" in found.text
        assert app.outbox.set_limit("sync", tenant, rate_limit="50/s", **OPERATOR)
        assert doctors_checks(app.outbox) is None


@pytest.mark.usefixtures("own_limits")
def test_stale_override_fires_for_a_task_that_had_no_limit_but_not_for_one_that_has_left_it(app_settings):
    with installed(app_settings) as app:
        define(app)
        app.outbox.set_limit("sync", rate_limit="50/s", **OPERATOR)
    with installed(app_settings) as app:
        define(app, rate_limit="2/s")
        assert "stale-override:sync" in doctors_checks(app.outbox).text
    with installed(app_settings) as app:
        define(app, limit=Limit("crm", rate_limit="2/s"))
        assert doctors_checks(app.outbox) is None


@pytest.mark.parametrize(("rate_limit", "concurrency"), [("10/s", 4), ("600/m", 4), ("10/s", 1), ("50/s", 4)])
def test_stale_override_passes_if_it_hides_no_new_value(app_settings, rate_limit, concurrency):
    override(app_settings)
    assert not override(app_settings)
    with installed(app_settings) as app:
        define(app, rate_limit=rate_limit, concurrency=concurrency)
        assert doctors_checks(app.outbox) is None


@pytest.mark.parametrize("stored", [None, "damaged", {"rate_limit": "fast"}, {"burst": 3}])
def test_an_override_applies_without_a_record_of_the_code(app_settings, mongo_harness, stored):
    override(app_settings)
    change = {"$set": {"override.replaced": stored}} if stored else {"$unset": {"override.replaced": ""}}
    assert mongo_harness.database["limiters"].update_many({}, change).modified_count == 1
    with installed(app_settings) as app:
        define(app, rate_limit="2/s")
        assert (app.outbox.limit("sync").setting.rate_limit, doctors_checks(app.outbox)) == ("50/s", None)


@pytest.fixture
def observe(monkeypatch):
    monkeypatch.setattr(observers, "_handlers", {})

    def register(consumer_id, **options):
        observers.add(Observer(consumer_id=consumer_id, function=print, start=Start.BEGINNING, **options))

    return register


@pytest.mark.parametrize(("strict", "status"), [(False, "warning"), (True, "error")])
def test_observer_without_consumer_fires(app_settings, observe, strict, status):
    observe("index")
    observe("cache")
    with installed(app_settings, strict=strict) as app:
        found = doctors_checks(app.outbox)
    assert found.status == status
    assert "[observer-without-consumer:index]" in found.text
    assert "[observer-without-consumer:cache]" in found.text


def test_observer_without_consumer_passes_if_it_serves_a_tenant(app_settings, observe):
    observe("index")
    observe("cache", all_tenants=True)
    with closing(Outbox.from_settings(app_settings)) as outbox:
        outbox.consumers("acme").register("index", start="beginning")
        assert doctors_checks(outbox) is None
