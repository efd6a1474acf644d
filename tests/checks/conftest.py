"""Apps for the tests of checks, and the assertion that a check has its documented response."""

from contextlib import ExitStack, contextmanager

import pytest
from celery import Celery

from outbox_core import OutboxWarning, StrictModeError
from outbox_core.common.check_catalogue import Check, Response
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.checks.installed import installed as durable_app
from tests.harness.apps import installed
from tests.tasks.deployment import published

_RESPONSES = {check.id: check.response for check in Check}

with_and_without_strict = pytest.mark.parametrize("shop", [False, True], ids=["default", "strict"], indirect=True)
"""Marks a test of a check whose response depends on `strict`."""


class Shop:
    """An app in the test kit. Its tasks are durable if their names begin with "shop."."""

    def __init__(self, stack, *, strict=False, allow=()):
        self.app = Celery("shop", broker="memory://", backend="outbox", set_as_current=False)
        self.is_strict = bool(strict)
        settings = Settings(mongo_url="mongodb://127.0.0.1:1", hints=False)
        self.outbox = stack.enter_context(installed(self.app, settings, durable="shop.*", strict=strict, allow=allow))
        self.kit = stack.enter_context(OutboxTest(app=self.app, tenant="default"))
        self.runs = []
        published(self.app)

    def task(self, name="shop.work", function=None, **options):
        def work(user_id=None):
            self.runs.append(user_id)

        return self.app.task(name=name, shared=False, lazy=False, **options)(function or work)

    @contextmanager
    def failing(self, entry, says=""):
        """Expect the check with this entry of `allow` to raise or to warn, according to its response and `strict`."""
        response = _RESPONSES[entry.partition(":")[0]]
        raises = self.is_strict if response is Response.RAISES_IF_STRICT else response is not Response.REPORTED
        with pytest.raises(StrictModeError) if raises else pytest.warns(OutboxWarning) as caught:
            yield
        text = str(caught.value if raises else caught[0].message)
        assert text.endswith(f"[{entry}]")
        assert says in text


@pytest.fixture
def shop(request):
    with ExitStack() as stack:
        yield Shop(stack, strict=getattr(request, "param", False))


@pytest.fixture
def make_shop():
    with ExitStack() as stack:
        yield lambda **options: Shop(stack, **options)


@pytest.fixture
def make_app(app_settings):
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(durable_app(app_settings, **options))


@pytest.fixture
def rows(mongo_harness):
    mongo_harness.database.drop_collection("rows")
    return mongo_harness.database.create_collection("rows")
