"""The work that is added to the bystanders: calls in PostgreSQL transactions, and ordinary tasks."""

from dataclasses import replace
from functools import partial

import psycopg
from celery import Celery

from tests.chaos.bystanders.calls import Caller
from tests.chaos.bystanders.trickle import OTHER_TENANT
from tests.chaos.plan import BYSTANDER_WORKERS
from tests.chaos.silence.checks import FROM_POSTGRES
from tests.chaos.silence.environment import ORDINARY_TASK

_PAUSE_S = 1


def start_senders(environment, servers):
    """Start threads that send until the run is ending, and return them.

    Their own connections bypass the proxies, so work keeps arriving while the outbox cannot reach these servers.
    """
    senders = [
        partial(_send_from_postgres, environment, servers.postgres_url),
        partial(_send_ordinary_tasks, environment, servers.broker_url),
    ]
    return [environment.start_thread(sender) for sender in senders]


def _send_from_postgres(environment, url):
    caller = Caller(environment, FROM_POSTGRES, OTHER_TENANT)
    with psycopg.connect(url, autocommit=True) as connection:
        while not environment.is_ending():
            for build in (caller.plain, caller.ordered, caller.publish):
                request = build()
                caller.send(replace(request, send=partial(_commit, connection, request.send)))
                environment.sleep(_PAUSE_S)


def _commit(connection, send, tenant):
    with connection.transaction():
        send(tenant=tenant, session=connection)


def _send_ordinary_tasks(environment, url):
    """Send several at once, so that the broker gives one to each worker that waits."""
    with Celery("sender", broker=url, set_as_current=False) as app, app.connection_for_write() as connection:
        while not environment.is_ending():
            for _ in range(BYSTANDER_WORKERS):
                app.send_task(ORDINARY_TASK, [environment.now()], connection=connection, ignore_result=True)
            environment.sleep(BYSTANDER_WORKERS * _PAUSE_S)
