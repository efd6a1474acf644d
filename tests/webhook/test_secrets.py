"""A sender that gets its signing secrets from the application's function."""

import asyncio
import base64
import logging
from asyncio import CancelledError
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest
from celery import Celery
from pydantic import SecretStr
from standardwebhooks import Webhook

from outbox_core import ConfigurationError, DefinitiveError, InvalidInputError, RetryLater, install
from outbox_core.common.handlers import Registry
from outbox_core.errors import BotOverstayedError
from outbox_core.operations.deliveries import subscription_detail
from outbox_core.subscriptions import bots
from outbox_core.subscriptions.bots import Bot
from outbox_core.testing import OutboxTest
from outbox_core.webhook import NotDeliveredError, webhook_sender
from outbox_core.webhook.secrets import look_up
from tests.webhook.servers import QuietHandler, Server

pytestmark = pytest.mark.promise("E75")

KEYS = [base64.b64encode(bytes([number]) * 32).decode() for number in range(100, 106)]
SECRETS = [f"whsec_{key}" for key in KEYS]
OLD, NEW = SECRETS[:2]


class Handler(QuietHandler):
    def do_POST(self):  # noqa: N802 - the name that the server calls
        body = self.rfile.read(int(self.headers["content-length"]))
        self.server.requests.append([secret for secret in SECRETS if self.is_signed(secret, body)])
        self.answer(self.server.status, {"Retry-After": "60"})
        self.wfile.write(self.server.body.encode())

    def is_signed(self, secret, body):
        try:
            return bool(Webhook(secret).verify(body, dict(self.headers)))
        except Exception:  # noqa: BLE001 - the library's errors
            return False


@pytest.fixture
def endpoint(monkeypatch, caplog):
    """An endpoint whose `requests` list the secrets that have signed each."""
    caplog.set_level(logging.DEBUG)
    monkeypatch.setenv("OUTBOX_WEBHOOK_ALLOW_PRIVATE", "127.0.0.1")
    with Server(Handler).running() as server:
        server.status, server.body = 204, ""
        yield server


def start(endpoint, lookup, tenant="acme", **options):
    kit = OutboxTest(bots={"customers": Bot(bot_id="customers", function=webhook_sender(secrets=lookup), **options)})
    url = f"http://127.0.0.1:{endpoint.server_port}/hook"
    kit.outbox.subscribe(tenant, "hook", "customers", vars={"url": url, "secret": "main"})
    return kit


def deliver(kit):
    kit.publish("paid", {"number": 1}, tenant="acme")
    kit.drain_and_run_all()
    return subscription_detail(kit.outbox.store, "acme", "hook", 1).deliveries[0].work


def assert_hidden(kit, caplog):
    database = kit.outbox.store.database
    stored = repr([list(database[name].find()) for name in ("trigger_effects", "runs", "activity", "alarms")])
    assert "customers" in stored
    assert not [key for key in KEYS if key[:12] in stored + caplog.text]


def test_each_attempt_is_signed_with_the_current_secrets_of_the_events_tenant(endpoint, caplog):
    results = iter([OLD, [NEW, OLD], SecretStr(NEW), iter(SECRETS[:5])])
    calls = []
    kit = start(endpoint, lambda *args: calls.append(args) or next(results), tenant="*")
    for _ in range(4):
        kit.publish("paid", {"number": 1}, tenant="acme")
        kit.drain_and_run_all()
    assert endpoint.requests == [[OLD], [OLD, NEW], [NEW], SECRETS[:5]]
    assert calls == [("acme", "main")] * 4
    assert_hidden(kit, caplog)


def test_the_function_may_be_async(endpoint):
    async def lookup(_tenant, _name):
        await asyncio.sleep(0)
        return NEW

    assert (deliver(start(endpoint, lookup)).state, endpoint.requests) == ("succeeded", [[NEW]])


@pytest.mark.parametrize("kind", [OSError, DefinitiveError, lambda text: RetryLater(timedelta(seconds=1), text)])
@pytest.mark.parametrize("is_lazy", [False, True])
def test_an_exception_uses_an_attempt_and_shows_only_its_class(endpoint, caplog, kind, is_lazy):
    errors = [kind(f"cannot decrypt {KEYS[0]}")]
    error_class = type(errors[0]).__name__

    def read():
        if errors:
            raise errors.pop()
        yield OLD

    kit = start(endpoint, lambda *_: read() if is_lazy else list(read()))
    work = deliver(kit)
    assert (work.state, work.retries, endpoint.requests) == ("retrying", 1, [])
    assert f"the secrets function raised {error_class}" in work.error
    assert_hidden(kit, caplog)
    kit.run_to_the_end()
    assert endpoint.requests == [[OLD]]


@pytest.mark.parametrize(
    ("kind", "raised"),
    [
        (OSError, NotDeliveredError),
        (lambda: SystemExit(OLD), NotDeliveredError),
        (lambda: CancelledError(OLD), NotDeliveredError),
        (lambda: BaseExceptionGroup(OLD, [SystemExit()]), NotDeliveredError),
        (lambda: BotOverstayedError(timedelta(seconds=1)), BotOverstayedError),
    ],
)
def test_an_error_reporter_cannot_reach_the_functions_exception(kind, raised):
    def lookup(_tenant, _name):
        try:
            int(OLD)
        except ValueError:
            raise kind()  # noqa: B904 - as a time limit does

    with pytest.raises(raised) as caught:
        look_up(lookup, "acme", "main")
    assert (caught.value.__context__, caught.value.__cause__) == (None, None)
    assert OLD not in str(caught.value)


MALFORMED = [KEYS[0], OLD.encode(), f"{OLD}\n", OLD[:20], [OLD, KEYS[1]], [OLD, None], 17, {"secret": OLD}]


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("result", "says"),
    [
        *((result, "no secret") for result in (None, "", [])),
        *((result, "a malformed secret") for result in MALFORMED),
        (SECRETS, "more than 5"),
    ],
    ids=range(12),
)
def test_a_missing_or_malformed_secret_fails_the_delivery_without_a_request(endpoint, caplog, result, says):
    kit = start(endpoint, lambda *_: result)
    work = deliver(kit)
    assert (work.state, says in work.error, endpoint.requests) == ("failed", True, [])
    assert_hidden(kit, caplog)


@pytest.mark.parametrize("padding", [0, 170])
def test_a_secret_that_the_endpoint_repeats_is_hidden(endpoint, caplog, padding):
    endpoint.status, endpoint.body = 401, f"{'.' * padding} expected {KEYS[0]}"
    kit = start(endpoint, lambda *_: OLD)
    assert deliver(kit).state == "failed"
    assert "expected ***" in kit.dead_letters[0].error
    assert_hidden(kit, caplog)


def test_a_private_address_is_refused(endpoint, monkeypatch):
    monkeypatch.delenv("OUTBOX_WEBHOOK_ALLOW_PRIVATE")
    work = deliver(start(endpoint, lambda *_: OLD))
    assert (work.state, "OUTBOX_WEBHOOK_ALLOW_PRIVATE" in work.error, endpoint.requests) == ("failed", True, [])


@pytest.mark.parametrize("status", [410, 429])
def test_an_endpoint_can_pause_or_hold_its_deliveries(endpoint, status):
    endpoint.status = status
    kit = start(endpoint, lambda *_: OLD)
    deliver(kit)
    deliver(kit)
    detail = subscription_detail(kit.outbox.store, "acme", "hook", 5)
    assert (bool(detail.pauses), bool(detail.held_until), len(endpoint.requests)) == (status == 410, status == 429, 1)


def test_its_vars_are_checked_like_those_of_webhook():
    sender = Bot(bot_id="customers", function=webhook_sender(secrets=lambda *_: OLD))
    with pytest.raises(InvalidInputError, match="vars"):
        sender.check_vars({"url": "ftp://127.0.0.1/", "secret": "main"})


@pytest.mark.parametrize("lookup", [None, OLD, lambda _name: OLD], ids=range(3))
def test_anything_but_a_function_of_two_arguments_is_refused(lookup):
    with pytest.raises(ConfigurationError, match=r"secrets must be a function of a tenant and a name$"):
        webhook_sender(secrets=lookup)


def test_a_sender_with_a_name_is_registered_with_its_options(monkeypatch):
    monkeypatch.setattr(bots, "registry", Registry())
    sender = webhook_sender(name="customers", secrets=lambda *_: OLD, queue="hooks", max_attempts=3)
    registered = bots.registry.get("customers")
    assert (registered.function, registered.flow.queue, registered.retries.max_attempts) == (sender, "hooks", 3)
    with pytest.raises(ConfigurationError, match="pass name= too, or give queue to bot"):
        webhook_sender(secrets=lambda *_: OLD, queue="hooks")


async def find_in_lifespan(tenant, name, lifespan):
    assert lifespan["loop"] is asyncio.get_running_loop()
    return lifespan[tenant, name]


@asynccontextmanager
async def connect():
    yield {("acme", "main"): NEW, "loop": asyncio.get_running_loop()}


@pytest.mark.parametrize("lifespan", [connect, None])
def test_an_async_function_can_take_the_lifespan_if_the_app_has_one(endpoint, lifespan):
    app = Celery(set_as_current=False)
    install(app, lifespan=lifespan)
    sender = Bot(bot_id="customers", function=webhook_sender(secrets=find_in_lifespan))
    endpoint_vars = {"url": f"http://127.0.0.1:{endpoint.server_port}/hook", "secret": "main"}
    with OutboxTest(app=app, bots={"customers": sender}) as kit:
        asyncio.run(kit.outbox.asubscribe("acme", "hook", "customers", vars=endpoint_vars))
        delivery = deliver(kit)
    if lifespan:
        assert endpoint.requests == [[NEW]]
    else:
        assert (endpoint.requests, delivery.state) == ([], "failed")
        assert "pass lifespan= to install()" in delivery.error


def test_a_function_that_takes_the_lifespan_must_be_async():
    with pytest.raises(ConfigurationError, match="must be `async def`"):
        webhook_sender(secrets=lambda _tenant, _name, lifespan: lifespan)
