"""The check of a deploy in which two tasks run for one event."""

import warnings

import pytest

from outbox_core import OutboxWarning
from tests.simulation.workers.services import simulated_site

OLD = {"common": set(), "send": {"placed"}}
RENAMED = {"common": set(), "mail": {"placed"}}
MOVED = {"common": set(), "send": set(), "mail": {"placed"}}


@pytest.fixture
def site():
    with simulated_site() as site:
        yield site


@pytest.fixture
def warned():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", OutboxWarning)
        yield caught


def route_mail(release):
    release.app.conf.task_routes = {"mail": {"queue": "mail"}}


def assert_reported_once(warned):
    (warning,) = warned
    assert str(warning.message).startswith("Task mail takes events over from send,")
    assert str(warning.message).endswith("[subscribers-overlap:mail]")


@pytest.mark.long_variants
@pytest.mark.parametrize("strict", [False, True])
def test_subscribers_overlap_fires_if_the_only_task_is_renamed(site, warned, strict):
    def configure(release):
        release.app.outbox.tasks.checks.configure(strict=strict, allow=())

    site.start({"send": {"placed"}})
    site.start({"mail": {"placed"}}, prepare=configure)
    event_id = site.publish("placed")
    site.run_for(12)
    assert site.tasks_of(event_id) == ["mail", "send"]
    assert_reported_once(warned)


def test_subscribers_overlap_fires_if_the_new_name_has_another_queue(site, warned):
    site.start(OLD)
    site.start(RENAMED, prepare=route_mail)
    site.run_for(12)
    assert_reported_once(warned)


@pytest.mark.parametrize("new", [RENAMED, MOVED], ids=len)
def test_subscribers_overlap_fires_beside_a_worker_of_0_5_0(site, warned, new):
    workers = site.outbox.store.database["workers"]
    site.start(OLD)
    workers.update_many({}, {"$unset": {"broker": ""}})
    site.start(new)
    assert_reported_once(warned)


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"prepare": route_mail}], ids=len)
def test_subscribers_overlap_passes_if_each_event_runs_once(site, warned, options):
    site.start(OLD)
    site.start(MOVED, **options)
    site.start(OLD)
    site.run_for(12)
    assert warned == []


def test_subscribers_overlap_passes_if_the_old_workers_stop_first(site, warned):
    site.stop(site.start({"send": {"placed"}}))
    site.start({"mail": {"placed"}})
    site.run_for(12)
    assert warned == []


def test_subscribers_overlap_passes_for_another_service(site, warned):
    site.start(OLD)
    site.start(RENAMED, "billing")
    site.run_for(12)
    assert warned == []


def test_subscribers_overlap_passes_for_a_pool_with_its_own_tasks_and_queue(site, warned):
    def consume_mail(release):
        route_mail(release)
        release.queue = "mail"

    site.start(OLD)
    site.start(RENAMED, prepare=consume_mail)
    site.run_for(12)
    assert warned == []
