import pytest

from outbox_core.effects.flow import Flow
from outbox_core.events.bots import Bot
from outbox_core.testing import OutboxTest
from outbox_core.webhook import webhook
from tests.webhook.servers import VARIABLES, Endpoints, Proxy


@pytest.fixture
def endpoints():
    with Endpoints().running() as server:
        yield server


@pytest.fixture
def proxy():
    with Proxy().running() as server:
        yield server


@pytest.fixture
def kit(monkeypatch):
    for name, value in VARIABLES.items():
        monkeypatch.setenv(name, value)
    in_order = Bot(bot_id="in-order", function=webhook, flow=Flow(ordering_key=lambda _: "all"))
    return OutboxTest(bots={"webhook": webhook, "in-order": in_order})
