"""The metrics of work in PostgreSQL, also while it cannot be read."""

# ruff: noqa: F811 - the fixtures are imported

import pytest

from outbox_core.errors import UnreachableError
from outbox_core.observers.postgres.store import PostgresMetrics
from tests.operations.gauges import values
from tests.tasks.sql.site import site  # noqa: F401 - pytest uses it

pytestmark = pytest.mark.promise("O19")


def test_a_call_in_postgresql_wants_a_worker(site):
    outbox = site.open(postgres_url=site.owner)
    assert values(outbox) == [0]
    site.add_rows(3)
    assert values(outbox) == [1]


def test_an_unreachable_postgresql_leaves_out_the_zeros_that_depend_on_it(site):
    outbox = site.open(postgres_url=site.down)
    assert values(outbox) == values(outbox, "outbox_consumer_lag") == values(outbox, "outbox_consumers_stopped") == []
    assert values(outbox, "outbox_due_effects") == [0]
    outbox.publish("photo.added")
    assert values(outbox) == [1]


def test_an_outage_of_the_consumers_database_hides_no_other_figure(site, monkeypatch):
    def refuse(*_args):
        raise UnreachableError("nobody answers")

    site.observe()
    outbox = site.open(postgres_url=site.owner)
    assert values(outbox, "outbox_consumers_stopped") == [0]
    monkeypatch.setattr(PostgresMetrics, "read", refuse)
    assert (values(outbox, "outbox_consumers_stopped"), values(outbox, "outbox_due_effects")) == ([], [0])


def test_consumers_without_their_tables_have_no_figures(site):
    outbox = site.open(postgres_url=site.owner, postgres_table="tasks", postgres_schema="absent")
    assert values(outbox, "outbox_consumer_lag") == []
    assert values(outbox, "outbox_schema_steps_pending") == [2]
