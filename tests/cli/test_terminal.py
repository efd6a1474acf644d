"""Tables on a narrow terminal: every word is whole, and every line fits."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import pty
import re
import struct
import termios
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import click
import pytest
from celery import Celery
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len

from outbox_core import DurableTask, install
from outbox_core.cli import outbox
from outbox_core.cli.layout import Column, fitted
from outbox_core.common.terminal import printable

UUID = "11111111-2222-3333-4444-555555555555"
FAILED = "99999999-2222-3333-4444-555555555555"
NAME = "shop.billing.tasks.send_receipt_email"
TENANT = "customer-7c9e6679-7425-40de-944b-e07fc1f90ae7"
SUBSCRIPTION = "receipts-for-paid-orders-in-the-european-union"
CONSUMER = "search-index-invalidation-eu-central-1"
BOARD = "customer-support-escalations"
ERROR = "the mail server smtp.eu-central-1.example.com refused the message for \u202eorder\u200f 17"
DELIVERIES = Path(__file__).parents[2] / "examples" / "github_deliveries.jsonl"
T = f"--tenant {TENANT}"


def layout(width, folds=(), **columns):
    table = [Column(title, cells, folds=title in folds) for title, cells in columns.items()]
    return [click.unstyle(line) for line in fitted(table, width) if not line.startswith("─")]


def test_empty_columns_are_dropped_only_when_the_table_is_too_wide():
    columns = {"name": ["a"], "unused": [""], "state": ["done"]}
    assert layout(19, **columns) == ["name  unused  state", "a             done"]
    assert layout(18, **columns) == ["name  state", "a     done"]


def test_a_long_column_moves_under_its_row():
    assert layout(44, name=["send"], state=["done"], id=[UUID]) == ["name  state", "send  done", f"  id: {UUID}"]


def test_a_long_first_cell_takes_its_own_line():
    lines = layout(40, name=[NAME, "add"], waiting=["1", "2"], failed=["3", "4"])
    assert [line.split() for line in lines] == [["name", "waiting", "failed"], [NAME], ["1", "3"], ["add", "2", "4"]]


def test_an_id_wider_than_the_terminal_is_whole_on_its_own_line():
    lines = layout(20, name=["send"], state=["scheduled"], worker=["celery@a"], id=[UUID])
    assert lines == ["name:   send", "state:  scheduled", "worker: celery@a", "id:", UUID]


CELLS = st.lists(st.text("ab-界", min_size=1, max_size=45), max_size=6).map(" ".join)
COLUMNS = st.builds(
    Column, st.sampled_from(["", "id", "last error"]), st.lists(CELLS, min_size=2, max_size=2), st.booleans()
)


@pytest.mark.long
@given(st.lists(COLUMNS, min_size=1, max_size=7), st.integers(1, 120))
def test_no_word_is_lost_and_only_a_single_word_overflows(columns, width):
    lines = [click.unstyle(line) for line in fitted(columns, width)]
    words = {word for column in columns for cell in column.cells for word in cell.split()}
    assert words <= set(" ".join(lines).split())
    assert [line for line in lines if cell_len(line) > width and " " in line] == []


@pytest.mark.parametrize("character", "\u061c\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069")
def test_every_direction_control_is_escaped(character):
    assert printable(f"a{character}") == f"a\\u{ord(character):04x}"


def piped(command, code=0):
    result = CliRunner().invoke(outbox, command.split())
    assert result.exit_code == code, result.stderr
    return result.stderr if code else result.stdout


def read_all(reader):
    data = b""
    with contextlib.suppress(OSError):
        while chunk := os.read(reader, 65536):
            data += chunk
    os.close(reader)
    return data.decode()


def on_a_terminal(command):
    reader, writer = pty.openpty()
    fcntl.ioctl(writer, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
    with ThreadPoolExecutor(1) as pool:
        shown = pool.submit(read_all, reader)
        with open(writer, "w", encoding="utf-8") as terminal, contextlib.redirect_stdout(terminal):  # noqa: PTH123
            outbox.main(command.split(), standalone_mode=False)
        return click.unstyle(shown.result()).replace("\r\n", "\n")


@pytest.fixture
def app(named_database, monkeypatch):
    """An app with a waiting task and a failed one."""
    del named_database
    monkeypatch.setenv("COLUMNS", "80")
    app = Celery("shop", broker="memory://", backend="outbox", set_as_current=False)
    stored = install(app)
    stored.ensure_schema()

    @app.task(base=DurableTask, name=NAME, shared=False)
    def receipt(_order):
        raise ConnectionRefusedError(ERROR)

    receipt.apply_async((17,), task_id=FAILED)
    assert any(stored.run_slice("default").claimed for _ in range(5))
    receipt.apply_async((18,), task_id=UUID)
    yield app
    stored.close()
    app.close()


@pytest.mark.long
def test_every_table_is_readable_at_80_columns(app):
    piped(f"subscriptions add {T} {SUBSCRIPTION} --bot send-receipt --allow-unknown-bot --type issues --label bug")
    piped(f"consumers register {T} {CONSUMER} --start beginning")
    piped(f"boards add {T} {BOARD} --column waiting-for-customer --column in-progress --column resolved")
    title = "The receipt for order 17 was sent twice to the same address"
    app.outbox.boards(TENANT).create_card(BOARD, title=title, card_id=UUID, labels=["billing", "needs-triage"])
    app.outbox.schedule(TENANT, "nightly-revenue-report", "30 6 * * mon-fri", timezone="America/Argentina/Buenos_Aires")
    piped(f"pause subscription {T} {SUBSCRIPTION} --by ann --why incident-2041")
    piped(f"ingest {DELIVERIES} {T} --verified")
    app.outbox.drain_tenant(TENANT)
    commands = {
        "effects list": [NAME, f"default|#task|{UUID}", "\\u202eorder\\u200f"],
        f"effects list {T} --limit 3": [SUBSCRIPTION],
        f"effects show {FAILED}": [f"default|#task|{FAILED}", "history.1"],
        "dead list": [NAME, f"default|#task|{FAILED}"],
        f"dead show default|#task|{FAILED}": [NAME],
        "dead replay --all --dry-run": [NAME, "ConnectionRefusedError"],
        "stats": ["default"],
        f"stats {T}": [TENANT],
        f"audit {T}": [TENANT],
        f"ingest {DELIVERIES} {T} --verified": ["duplicates"],
        "paused": [TENANT, SUBSCRIPTION],
        f"subscriptions list {T}": [SUBSCRIPTION],
        f"schedules list {T}": ["nightly-revenue-report", "America/Argentina/Buenos_Aires"],
        f"consumers list {T}": [CONSUMER],
        f"consumers show {T} {CONSUMER}": [CONSUMER],
        f"consumers lag {T}": [CONSUMER],
        f"boards list {T}": [BOARD],
        f"boards show {T} {BOARD}": [BOARD],
        f"cards list {T} --board {BOARD}": [UUID],
        f"cards show {T} {UUID}": [UUID],
    }
    for command, words in commands.items():
        shown = on_a_terminal(command)
        print(f"$ outbox {command}\n{shown}")  # noqa: T201 - `pytest -s` shows every table
        table = re.sub(r"^latest lifecycle event .*", "", shown).partition("Last failure:")[0]
        table = re.sub(r"\nPaused: .*", "", table)  # That sentence ends in a command, which must not be wrapped.
        assert set(words) <= set(table.split()), command
        assert [line for line in table.splitlines() if len(line) > 80 and " " in line] == [], command


@pytest.mark.usefixtures("app")
@pytest.mark.parametrize("group", ["effects", "dead"])
def test_a_failed_task_shows_its_traceback_once_and_no_repr(group):
    shown = on_a_terminal(f"{group} show default|#task|{FAILED}")
    assert shown.count("Traceback") == 1
    assert "datetime.datetime(" not in shown


def test_the_tenant_is_found_from_an_effect_id_or_task_id(app):
    expected = piped(f"effects show --tenant default default|#task|{UUID} --json")
    assert piped(f"effects show default|#task|{UUID} --json") == piped(f"effects show {UUID} --json") == expected
    assert "there is no task 'unknown'" in piped("effects show unknown", 1)
    app.tasks[NAME].apply_async((19,), task_id=UUID, tenant="other")
    assert "name the tenant" in piped(f"effects cancel {UUID} --by ann --why test", 2)
    cancelled = piped(f"effects cancel {UUID} --tenant other --by ann --why test --json")
    assert json.loads(cancelled)["effect_id"] == f"other|#task|{UUID}"
