"""Log lines: their formats, what is bound to them, and that nothing leaks from one to the next."""

from __future__ import annotations

import io
import json
import logging
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
import structlog
from celery import Celery, signals

from outbox_core import log_context
from outbox_core.boards.api import Boards
from outbox_core.engine.run.slice import run_slice
from outbox_core.engine.telemetry.context import bound
from outbox_core.events.append import append_events
from outbox_core.observers.consumers import Start
from outbox_core.observers.observers import Observer
from outbox_core.observers.poll import observe_lifecycle
from outbox_core.settings import Settings
from outbox_core.subscriptions.bots import Bot
from outbox_core.subscriptions.drain import drain_tenant
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.telemetry.logs import (
    MASKED_TRACEBACK,
    RedactingFormatter,
    apply_format,
    apply_structured_format,
    configure_structlog,
    formatter_of,
    set_up_logs,
)
from tests.harness.apps import installed
from tests.harness.base import ACME
from tests.harness.examples import new_event, subscription
from tests.harness.lifecycle import register
from tests.harness.surroundings import as_observed
from tests.simulation.play import drain_whole

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.subscriptions.bots import Run
    from tests.harness.twin import TwinHarness

pytestmark = pytest.mark.promise("O04")

DOCS = Path(__file__).parents[2] / "docs" / "runbook.md"


def lonely(name: str, level: int = logging.NOTSET) -> logging.Logger:
    """A logger outside of the tree, which no other test's handlers hear."""
    return logging.Logger(name, level)  # noqa: LOG001 - on purpose


class Log:
    """A logger of the test's own, with one handler that writes into memory."""

    def __init__(self, log_format: str, plain: logging.Formatter | None = None) -> None:
        self.stream = io.StringIO()
        self.logger = lonely("shop.bots")
        handler = logging.StreamHandler(self.stream)
        handler.setFormatter(formatter_of(log_format, plain))
        self.logger.addHandler(handler)

    @property
    def lines(self) -> list[str]:
        return self.stream.getvalue().splitlines()

    @property
    def objects(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.lines]


@pytest.fixture
def no_structlog() -> Iterator[None]:
    structlog.reset_defaults()
    yield
    structlog.reset_defaults()
    structlog.contextvars.clear_contextvars()


def test_a_json_line_is_one_object_with_its_fields_and_bound_context() -> None:
    log = Log("json")
    with bound(tenant="acme", worker="w", claim_id="c"), bound(effect_id="acme|e|s", bot="send"):
        log.logger.warning("sent %d of\n%s", 1, "two")
    log.logger.info("nothing bound")
    first, second = log.objects
    assert first | {"timestamp": ""} == {
        "timestamp": "",
        "level": "warning",
        "logger": "shop.bots",
        "event": "sent 1 of\ntwo",
        "tenant": "acme",
        "worker": "w",
        "claim_id": "c",
        "effect_id": "acme|e|s",
        "bot": "send",
    }
    assert list(first)[:4] == ["timestamp", "level", "logger", "event"]
    assert datetime.fromisoformat(first["timestamp"]).utcoffset() == timedelta(0)
    assert set(second) == {"timestamp", "level", "logger", "event"}


@pytest.mark.promise("O07")
@pytest.mark.parametrize("log_format", ["plain", "console", "json"])
def test_a_traceback_shows_no_variable_and_no_secret(log_format: str) -> None:
    log = Log(log_format)
    local = "value-of-a-local" + "-variable"

    def fails() -> None:
        raise ValueError(f"no answer from redis://:hunter2@there/{len(local)}")

    try:
        fails()
    except ValueError:
        log.logger.exception("it failed")
    text = log.stream.getvalue()
    assert "ValueError: no answer from redis://***@there/" in text
    assert "test_logs.py" in text
    assert local not in text
    assert "hunter2" not in text
    if log_format == "json":
        (line,) = log.objects
        assert line["exception"].splitlines()[-1].startswith("ValueError")


def test_extra_fields_and_arguments_stay_out_of_a_json_line() -> None:
    """Celery hands a task's arguments over as `extra`."""
    log = Log("json")
    log.logger.info("done", extra={"data": {"kwargs": "secret-ish"}, "tenant": "forged"})
    (line,) = log.objects
    assert set(line) == {"timestamp", "level", "logger", "event"}


@pytest.mark.usefixtures("no_structlog")
def test_a_bots_structlog_lines_use_the_same_handler_and_cannot_imitate_the_outboxs() -> None:
    log = Log("json")
    configure_structlog("json")
    bots = structlog.wrap_logger(log.logger)
    structlog.contextvars.bind_contextvars(order="o-1", tenant="forged")
    with bound(tenant="acme", effect_id="x"):
        bots.warning("charged", amount=7, effect_id="forged", thing=object())
    (line,) = log.objects
    assert (line["event"], line["order"], line["amount"]) == ("charged", "o-1", 7)
    assert (line["tenant"], line["effect_id"]) == ("acme", "x")


@pytest.mark.usefixtures("no_structlog")
def test_structlog_is_left_alone_where_it_is_configured_already_or_lines_are_plain() -> None:
    configure_structlog("plain")
    assert not structlog.is_configured()
    theirs = [structlog.processors.KeyValueRenderer()]
    structlog.configure(processors=theirs)
    configure_structlog("json")
    assert structlog.get_config()["processors"] == theirs


def test_a_console_line_names_what_it_is_about() -> None:
    log = Log("console")
    with bound(tenant="acme"):
        log.logger.warning("late")
    (line,) = log.lines
    assert "warning" in line
    assert "late" in line
    assert "tenant=acme" in line


def test_plain_leaves_the_form_that_a_handler_had() -> None:
    log = Log("plain", logging.Formatter("<%(message)s>"))
    with bound(tenant="acme"):
        log.logger.warning("at mongodb://ada:hunter2@db")
    assert log.lines == ["<at mongodb://***@db>"]


def test_applying_a_log_format_twice_changes_nothing() -> None:
    log = Log("plain", logging.Formatter("<%(message)s>"))
    before = log.logger.handlers[0].formatter
    apply_format(log.logger, "json")
    assert log.logger.handlers[0].formatter is before
    other = lonely("other")
    other.addHandler(logging.StreamHandler(stream := io.StringIO()))
    apply_format(other, "json")
    apply_format(other, "json")
    other.warning("once")
    assert json.loads(stream.getvalue())["event"] == "once"


@pytest.mark.usefixtures("no_structlog")
@pytest.mark.parametrize("log_format", ["plain", "json"])
@pytest.mark.parametrize("signal", ["after_setup_task_logger", "celeryd_after_setup"])
def test_an_app_that_calls_install_gets_the_format_on_its_own_streams(log_format, signal, monkeypatch) -> None:
    root = lonely("root")
    root.addHandler(logging.StreamHandler(stream := io.StringIO()))
    root.addHandler(mail := logging.NullHandler())
    root.manager = SimpleNamespace(loggerDict={}, disable=0)
    sent = getattr(signals, signal)
    monkeypatch.setattr(sent, "receivers", [])
    with installed(Celery(set_as_current=False), Settings(log_format=log_format)), monkeypatch.context() as patch:
        patch.setattr(logging, "root", root)
        sent.send(sender=None)
    root.warning("charged")
    line = stream.getvalue().strip()
    assert (line if log_format == "plain" else json.loads(line)["event"], mail.formatter) == ("charged", None)


@pytest.mark.usefixtures("no_structlog")
def test_a_process_of_ours_logs_to_stderr_once_and_an_applications_handlers_stay(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    root = lonely("root", logging.WARNING)
    monkeypatch.setattr(logging, "getLogger", lambda name=None: lonely(name) if name else root)
    set_up_logs("json")
    set_up_logs("json")
    root.info("not here")
    root.warning("here")
    (line,) = capsys.readouterr().err.splitlines()
    assert json.loads(line)["event"] == "here"
    assert len(root.handlers) == 1


def test_bound_log_context_ends_with_its_block_however_that_ends() -> None:
    def inside() -> None:
        with bound(tenant="b", effect_id="", claim_id="c"):
            assert log_context() == {"tenant": "b", "bot": "x", "claim_id": "c"}
            raise ValueError("no")

    with bound(tenant="a", bot="x"):
        with pytest.raises(ValueError, match="no"):
            inside()
        assert log_context() == {"tenant": "a", "bot": "x"}
    assert log_context() == {}


def test_threads_of_a_pool_do_not_see_what_another_bound() -> None:
    both = threading.Barrier(2, timeout=30)

    def work(tenant: str) -> tuple[dict[str, str], dict[str, str]]:
        with bound(tenant=tenant):
            both.wait()
            inside = dict(log_context())
            both.wait()
        return inside, dict(log_context())

    with bound(tenant="the caller's"), ThreadPoolExecutor(2) as pool:
        found = list(pool.map(work, ["a", "b"]))
    assert found == [({"tenant": "a"}, {}), ({"tenant": "b"}, {})]


def test_a_bots_own_lines_carry_its_effect_and_its_claim_and_the_next_bots_do_not(twin: TwinHarness) -> None:
    seen: list[dict[str, str]] = []

    def bot(run: Run) -> None:
        seen.append(dict(log_context()))
        if run.event.event_id == "e1":
            raise ValueError("no")

    store = twin.acme
    runtime = twin.runtime({"bot": bot, "exact": Bot(bot_id="exact", function=bot, transactional=True)})
    add_subscription(store, subscription("s"))
    add_subscription(store, subscription("t", bot_id="exact"))
    append_events(store, runtime, [new_event("e1"), new_event("e2")])
    drain_whole(store, twin.runtime())
    assert run_slice(store, runtime) is not None
    claims = {row["claim_id"] for row in twin.raw("trigger_effects") if row.get("claim_id")}
    assert [(one["effect_id"], one["event_id"], one["bot"]) for one in seen] == [
        (f"{ACME}|e1|s", "e1", "bot"),
        (f"{ACME}|e1|t", "e1", "exact"),
        (f"{ACME}|e2|s", "e2", "bot"),
        (f"{ACME}|e2|t", "e2", "exact"),
    ]
    assert {(one["tenant"], one["worker"], one["attempt"]) for one in seen} == {(ACME, "worker-1", "1")}
    assert {one["claim_id"] for one in seen} <= claims
    assert log_context() == {}


def as_documented() -> logging.Filter:
    """The filter from docs/runbook.md."""
    (block,) = re.findall(r"^```python\n(.*?)^```", DOCS.read_text("utf-8"), re.MULTILINE | re.DOTALL)
    names: dict[str, Any] = {}
    exec(block, names)  # noqa: S102 - our own documentation
    made: logging.Filter = names["OutboxContextFilter"]()
    return made


def test_a_drains_lines_carry_its_tenant_in_an_applications_own_logs_too(
    twin: TwinHarness, caplog: pytest.LogCaptureFixture
) -> None:
    store, runtime = twin.acme, twin.runtime()
    append_events(store, runtime, [new_event("e")])
    twin.change("board_events", twin.raw("board_events")[0]["_id"], type=None)
    caplog.handler.addFilter(as_documented())
    with caplog.at_level(logging.ERROR, "outbox.drain"):
        drain_tenant(store, runtime)
    (record,) = (one for one in caplog.records if one.name == "outbox.drain")
    assert record.outbox == {"tenant": ACME, "worker": "worker-1"}


def test_an_observers_lines_carry_its_consumer_whoever_hosts_it(twin: TwinHarness) -> None:
    seen: list[dict[str, str]] = []

    def observe(_seen: object) -> None:
        seen.append(dict(log_context()))

    store, runtime = twin.acme, twin.runtime()
    boards = Boards(store, runtime)
    boards.create_board("b", ["todo"])
    boards.create_card("b", "A card", card_id="c")
    register(store, "mailbox", Start.BEGINNING)
    boards.delete_card("c")
    observe_lifecycle(
        as_observed(store), runtime, Observer(consumer_id="mailbox", start=Start.BEGINNING, function=observe)
    )
    assert seen == [{"tenant": ACME, "consumer": "mailbox", "worker": "worker-1"}]


def test_a_line_of_an_ordinary_task_names_that_task() -> None:
    log = Log("json")
    app = Celery(set_as_current=False)

    @app.task(name="shop.mail", shared=False)
    def mail():
        log.logger.warning("sent")

    mail.apply(task_id="one")
    assert {"task_id": "one", "task_name": "shop.mail"}.items() <= log.objects[0].items()


def test_a_traceback_in_which_a_run_has_hidden_secrets_is_not_formatted_anew() -> None:
    log = Log("json")
    log.logger.error("failed", exc_info=ValueError("bad t0ps3cret"), extra={MASKED_TRACEBACK: "ValueError: bad ***"})
    assert log.objects[0]["exception"] == "ValueError: bad ***"


def test_the_applications_own_formatters_and_loggers_keep_their_formats(monkeypatch) -> None:
    class Masking(logging.Formatter):
        pass

    stock, masking, audit = (logging.StreamHandler() for _ in range(3))
    masking.setFormatter(Masking())
    monkeypatch.setattr(logging.getLogger("shop.audit"), "handlers", [audit])
    monkeypatch.setattr(logging.getLogger("celery.task"), "handlers", [stock, masking])
    monkeypatch.setattr(logging.root, "handlers", [])
    apply_structured_format("json")
    assert [type(one.formatter) for one in (stock, masking, audit)] == [RedactingFormatter, Masking, type(None)]
