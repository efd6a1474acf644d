"""A command reads in proportion to what it shows or changes. `pytest -s` prints the table."""

import re
from contextlib import closing
from datetime import timedelta
from unittest import mock
from urllib.parse import urlsplit

import click
import pytest

from outbox_core.cli import outbox as commands
from outbox_core.flower import _ROUTES
from tests.flower.pages import BASIC, serving
from tests.harness.on_mongo import MongoHarness
from tests.scale import history, shop
from tests.scale.cases import CASES, NOT_RUN
from tests.scale.measuring import measure
from tests.scale.reasons import N

_WITHOUT_CACHE = {"_TIMEOUT_S": 80, "_WAIT_S": 80, "_MENU_WAIT_S": 80, "_FRESH_S": 0, "_COST_FACTOR": 0}
"""Flower then makes every count for each request, and waits for it."""


def command_names(command, *path):
    if not isinstance(command, click.Group) or command.invoke_without_command:
        yield " ".join(path)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from command_names(command.get_command(context, name), *path, name)


def test_every_command_has_a_case():
    names = set(command_names(commands))
    covered = set()
    for case in CASES:
        words = case.text.split()
        subcommand = " ".join(words[:2])
        covered.add(subcommand if subcommand in names else words[0])
    assert names - covered == NOT_RUN.keys()


def test_every_page_has_a_case():
    paths = [urlsplit(case.text.split()[1]).path for case in CASES if case.text.startswith("GET ")]
    assert [route for route in _ROUTES if not any(re.fullmatch(f"{route}/?", path) for path in paths)] == []


def measure_all(database, samples, size):
    history.fill(database, samples, size)
    app = shop.build()
    # To save time, the commands share one connection.
    with closing(app.outbox), mock.patch.object(app.outbox, "close"), serving(app, **BASIC) as flower:
        return [measure(case, app, flower, database) for case in CASES]


def problem(case, small, large):
    for reading in (small, large):
        if reading.status != case.status:
            return f"ended with {reading.status}: {reading.output[-300:]!r}"
    allowed_growth = 12 if any(reason.is_linear for reason in case.reasons) else 2
    for reason in case.reasons:
        if not re.search(reason.says, large.output):
            return f"does not say {reason.says!r}"
        if reason.counts:
            # The samples that are not multiplied are in both amounts.
            if not 0 < 7 * reason.amount(small.output) <= reason.amount(large.output):
                return f"does not show ten times as much of {reason.counts!r}"
            allowed_growth = 12
    if large.examined > allowed_growth * small.examined:
        return f"grows in {(large.by_query - small.by_query).most_common(4)}"
    return ""


@pytest.mark.long
def test_ten_times_the_data_at_most_doubles_the_reads(named_databases, named_database, monkeypatch):
    monkeypatch.setenv("OUTBOX_SWEEP_TICK", "500ms")
    for name, value in _WITHOUT_CACHE.items():
        monkeypatch.setattr(f"outbox_core.flower.base.{name}", value)
    app = shop.build()
    with closing(app.outbox):
        shop.store_samples(app)
    MongoHarness(named_database).advance(timedelta(minutes=25))
    samples = history.read_samples(named_database)

    readings = [measure_all(named_databases.empty(), samples, size) for size in (N, 10 * N)]

    lines = [f"\n{'Keys and documents examined':<70}{f'N={N}':>8}{'10 N':>8}"]
    problems = []
    for case, small, large in zip(CASES, *readings, strict=True):
        notes = [reason.text for reason in case.reasons]
        if found := problem(case, small, large):
            problems.append(f"{case.text}: {found}")
            notes.insert(0, "FAILS")
        lines.append(f"{case.text:<70.69}{small.examined:>8}{large.examined:>8}  {'; '.join(notes)}".rstrip())
    print("\n".join(lines))  # noqa: T201 - the table is this test's report
    assert not problems, "\n".join(problems)
