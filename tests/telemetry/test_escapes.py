"""Log lines show the terminal escapes in an error as text."""

import logging

import pytest
from celery import Celery

from outbox_core.settings import Settings
from outbox_core.telemetry.logs import formatter_of
from outbox_core.testing import OutboxTest
from tests.harness.apps import installed

SETTINGS = Settings(mongo_url="mongodb://127.0.0.1:1", hints=False)
CLEAR = "\x1b[2J"


@pytest.fixture
def app():
    app = Celery("shop", broker="memory://", backend="outbox", set_as_current=False)
    with installed(app, SETTINGS, durable=["shop.*"]), OutboxTest(app=app):
        yield app


@pytest.mark.parametrize("log_format", ["", "plain", "console", "json"])
def test_the_lines_about_a_call_are_printable(app, caplog, log_format):
    @app.task(name="shop.parse", shared=False)
    def parse(text, fails):
        if fails:
            raise ValueError(text)
        return text

    caplog.set_level(logging.INFO)
    for fails in (True, False):
        parse.delay(f"{CLEAR}paid", fails)
    app.outbox.run_slice("default")
    formatter = formatter_of(log_format) if log_format else logging.Formatter()
    lines = [formatter.format(record) for record in caplog.records]
    assert sum("[2Jpaid" in line for line in lines) == 3
    assert not any("\x1b" in line for line in lines)


@pytest.mark.usefixtures("app")
def test_only_the_outbox_lines_that_have_an_escape_are_changed(caplog):
    logging.getLogger("outbox.relay").warning("failed: %s", CLEAR, exc_info=ValueError(CLEAR))
    logging.getLogger("outbox.relay").warning("failed: %s", "twice")
    logging.getLogger("shop").warning("%s", CLEAR)
    escaped, harmless, own = caplog.records
    assert logging.Formatter().format(escaped) == "failed: \\u001b[2J\nValueError: \\u001b[2J"
    assert (harmless.args, own.args) == (("twice",), (CLEAR,))
