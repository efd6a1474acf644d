"""A consumer that writes to the application's table."""

from outbox_core import LifecycleConsumer, Observer, Start

LISTENERS = "FROM pg_stat_activity WHERE query LIKE 'LISTEN%'"


def record(observation):
    observation.transaction.session.execute("INSERT INTO seen (sequence) VALUES (%s)", [observation.event.sequence])


def consumer(outbox, function=record, tenant="acme", **options):
    options = {"start": Start.BEGINNING, "transactional": True, **options}
    return LifecycleConsumer(outbox, tenant, Observer(consumer_id="cache", function=function, **options))


def catch_up(one):
    while (report := one.poll_once()).more:
        pass
    return report
