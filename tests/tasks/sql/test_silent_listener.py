"""The connections to PostgreSQL go silent for good, while new ones work."""

from contextlib import ExitStack, closing
from urllib.parse import urlsplit

import pytest

from outbox_core.common.limits import Limits
from tests.deploy.relay import Relay
from tests.observers.postgres.deployment import Deployment
from tests.observers.postgres.observing import LISTENERS, consumer
from tests.waiting import wait_until

pytestmark = pytest.mark.long

REPLACED_S = 25


@pytest.fixture
def proxy(server):
    with closing(Relay(urlsplit(server.url).port)) as opened:
        yield opened


def through(proxy, url):
    return url.replace(f"127.0.0.1:{urlsplit(url).port}", proxy.address)


def listeners(admin):
    return set(admin.execute(f"SELECT pid, client_port {LISTENERS}"))


def test_the_relay_continues_on_new_connections(deploy, server, connection, proxy):
    shop = deploy()
    shop.app.outbox.ensure_schema()
    shop.worker(OUTBOX_POSTGRES_URL=through(proxy, server.url))
    for _ in range(2):
        result = shop.add.apply_async([1, 2], session=connection)
        connection.commit()
        assert shop.add.delay(2, 2).get(10) == 4
        wait_until(lambda result=result: shop.row(result), REPLACED_S)
        proxy.silence()


@pytest.mark.parametrize("everything", [False, True], ids=["listener", "all"])
def test_an_observer_polls_and_listens_again(server, proxy, everything):
    with ExitStack() as stack:
        pg = Deployment(server, stack)
        limits = Limits(consumer_idle_cap=Limits().consumer_poll)  # An idle consumer would next poll after 15 s.
        with consumer(pg.open(postgres_url=through(proxy, pg.url), limits=limits)):
            pg.delete(1)
            wait_until(pg.seen)
            wait_until(lambda: listeners(pg.admin))
            silenced = listeners(pg.admin)
            proxy.silence(None if everything else {port for _, port in silenced})
            pg.delete(2)
            wait_until(lambda: pg.seen() == [1, 2], REPLACED_S if everything else 10)
            wait_until(lambda: listeners(pg.admin) - silenced, REPLACED_S)
