"""Secrets are planted wherever one may stand, whatever can fail fails, and all that was told is searched for them."""

from __future__ import annotations

import base64
import json
import os
import re
import secrets
import socket
import subprocess
import sys
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import click
import psutil
import pytest
import redis
from click.testing import CliRunner
from pymongo import MongoClient

from outbox_core.cli import outbox as commands
from outbox_core.dev.servers import HOST
from outbox_core.subscriptions.subscribing import add_subscription
from tests.acceptance.collector import Collector, collecting
from tests.acceptance.stack import ROOT, children, running_stack
from tests.harness.examples import subscription
from tests.waiting import patiently, wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from outbox_core.dev import EmbeddedMongo, EmbeddedRedis, Process
    from tests.acceptance.stack import Stack

pytestmark = [pytest.mark.long, pytest.mark.promise("O07")]

BOTS = "tests.acceptance.telling_bots,outbox_core.webhook"
HOLDS_VARS = {"trigger_subscriptions", "rule_versions", "rule_sets"}
"""Where a rule's own vars stand, as whoever made the rule gave them: the one place that the promise leaves out."""


ESCAPED = "\"\\'é"
"""What JSON, `repr` and an address each write otherwise than it is."""


class Planted:
    """A secret for each place, unlike any other text; `found_in` names those that a text holds, however written."""

    def __init__(self) -> None:
        self.mongo = f"of/mongo@{ESCAPED}{secrets.token_hex(6)}!"
        self.broker = f"of:broker@{ESCAPED}{secrets.token_hex(6)}"
        self.github = f"of-github-{ESCAPED}{secrets.token_hex(6)}"
        self.webhook = base64.b64encode(secrets.token_bytes(32)).decode()
        self.token = f"of-url-{secrets.token_hex(6)}"
        self.headers = f'of-headers-"\\{secrets.token_hex(6)}'

    def found_in(self, text: str) -> set[str]:
        """Each has a run of letters and digits that nothing else has, and that nothing escapes."""
        runs = {name: max(re.findall(r"[A-Za-z0-9]+", secret), key=len) for name, secret in vars(self).items()}
        return {name for name, run in runs.items() if run in text}

    def settings(self) -> dict[str, str]:
        return {
            "OUTBOX_BOTS": BOTS,
            "OUTBOX_GITHUB_SECRET": self.github,
            "OUTBOX_WEBHOOK_SECRETS": json.dumps({"shop": f"whsec_{self.webhook}"}),
            "OUTBOX_WEBHOOK_ALLOW_PRIVATE": "on",
            "OUTBOX_BACKOFF_BASE": "100ms",
            "OUTBOX_MAX_EFFECT_ATTEMPTS": "3",
        }

    def tracing(self, collector_url: str) -> dict[str, str]:
        """For processes of their own alone: the test's would keep their provider."""
        return {
            "OUTBOX_TRACES": "env",
            "OTEL_EXPORTER_OTLP_ENDPOINT": collector_url,
            "OTEL_EXPORTER_OTLP_HEADERS": f"authorization=Bearer%20{quote(self.headers)}",
        }


@contextmanager
def mongo_user(url: str, password: str) -> Iterator[str]:
    """Make a user, and give the address that it comes by."""
    name = f"u{secrets.token_hex(6)}"
    with MongoClient[dict[str, Any]](url) as client:
        client.admin.command("createUser", name, pwd=password, roles=["root"])
        place, _, options = url.removeprefix("mongodb://").partition("?")
        try:
            yield f"mongodb://{name}:{quote(password, safe='')}@{place}?{options}&authSource=admin"
        finally:
            client.admin.command("dropUser", name)


def broker_with(broker: EmbeddedRedis, password: str) -> str:
    """Have the broker ask for a password; return the address that holds it."""
    with redis.Redis.from_url(broker.url) as client:
        client.config_set("requirepass", password)
    return broker.url.replace("redis://", f"redis://:{quote(password, safe='')}@")


@pytest.fixture
def collector() -> Iterator[Collector]:
    with collecting() as found:
        yield found


@pytest.fixture
def planted() -> Planted:
    return Planted()


@pytest.fixture
def guarded(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    mongo_server: EmbeddedMongo,
    own_broker: EmbeddedRedis,
    database_name: str,
    planted: Planted,
) -> Iterator[Stack]:
    """A deployment in which everything asks for a secret."""
    with mongo_user(mongo_server.url, planted.mongo) as mongo_url:
        broker_url = broker_with(own_broker, planted.broker)
        with running_stack(
            tmp_path,
            monkeypatch,
            mongo_url=mongo_url,
            broker_url=broker_url,
            database=database_name,
            **planted.settings(),
        ) as stack:
            # A list of processes must show what ours were started with.
            stack.fresh = True
            yield stack


def free_port() -> int:
    """Return a port at which nobody listens."""
    with socket.socket() as found:
        found.bind((HOST, 0))
        return int(found.getsockname()[1])


def logs_of(stack: Stack) -> str:
    return "\n".join(path.read_text("utf-8", "replace") for path in sorted(stack.folder.glob("*.log")))


def command_lines(pids: list[int]) -> str:
    return "\n".join(" ".join(psutil.Process(pid).cmdline()) for pid in pids)


def stored(stack: Stack) -> dict[str, str]:
    """Every document of every collection as text, a rule's own vars left out."""
    with stack.outbox.tenant("acme").transactions.begin() as transaction:
        database = transaction.database
    found = {}
    for name in database.list_collection_names():
        if name not in HOLDS_VARS:
            documents = [
                {**document, "args": None} if name == "runs" else document for document in database[name].find()
            ]
            found[name] = "\n".join(map(repr, documents))
    return found


def append(stack: Stack) -> None:
    trace = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
    patiently(lambda: stack.outbox.append("acme", type="t", event_id="e1", trace=trace))


def rules(stack: Stack, planted: Planted) -> None:
    hook = f"http://127.0.0.1:{free_port()}/hooks/{planted.token}?key={planted.token}"
    patiently(lambda: stack.outbox.subscribe("acme", "blab", "blab-it", types=["t"]))
    given = {"url": hook, "secret": "shop"}
    # Past the check of its arguments: another test of this process may have a bot of that name.
    rule = subscription("hook", bot_id="webhook", types=("t",), vars=given, args_var="event")
    patiently(lambda: add_subscription(stack.outbox.tenant("acme"), rule))


LOG_FORMATS = ["json", "plain", "console"]


@pytest.mark.parametrize("log_format", LOG_FORMATS)
def test_no_secret_is_logged_stored_or_exported_by_a_worker_whatever_fails(
    log_format: str, guarded: Stack, planted: Planted, own_broker: EmbeddedRedis, collector: Collector
) -> None:
    stack = guarded
    rules(stack, planted)
    worker = stack.worker(processes=1, OUTBOX_LOG_FORMAT=log_format, **planted.tracing(collector.url))
    beat = stack.beat(OUTBOX_LOG_FORMAT=log_format)
    shown = command_lines([worker.pid, beat.pid, *children(worker)])
    append(stack)
    wait_until(lambda: stack.states("acme").get("failed") == 2, 40, "both are dead letters")
    # The broker goes away, and comes back without the password.
    own_broker.kill()
    wait_until(lambda: "onnection" in worker.log.read_text("utf-8"), 30, "the worker misses its broker")
    own_broker.start()
    worker.stop()
    beat.stop()
    told = logs_of(stack)
    assert "about to fail with" in told
    assert planted.found_in(told) == set()
    assert planted.found_in(shown) == set()
    documents = stored(stack)
    assert "OUTBOX_MONGO_URL=mongodb://***@" in documents["trigger_effects"]
    assert "OUTBOX_MONGO_URL=mongodb://***@" in documents["runs"]
    assert {name: planted.found_in(text) for name, text in documents.items() if planted.found_in(text)} == {}
    assert collector.spans("outbox run blab-it")
    assert b"OUTBOX_MONGO_URL" in collector.raw
    assert planted.found_in(collector.raw.decode("utf-8", "replace")) == set()
    # The secret is where it belongs, so a test that planted none would be noticed.
    assert collector.headers[0]["authorization"] == f"Bearer {planted.headers}"


@pytest.mark.soak
@pytest.mark.parametrize("log_format", LOG_FORMATS)
def test_a_process_that_is_refused_or_cannot_connect_prints_no_secret(
    log_format: str, guarded: Stack, planted: Planted
) -> None:
    stack, closed = guarded, free_port()
    right = {name: os.environ[name] for name in ("OUTBOX_MONGO_URL", "OUTBOX_BROKER_URL")}
    quoted_mongo, quoted_broker = quote(planted.mongo, safe=""), quote(planted.broker, safe="")
    wrong = {
        "a wrong password of the store": {
            "OUTBOX_MONGO_URL": right["OUTBOX_MONGO_URL"].replace(quoted_mongo, f"{quoted_mongo}x")
        },
        "no store": {"OUTBOX_MONGO_URL": f"mongodb://ada:{quoted_mongo}@{HOST}:{closed}/?replicaSet=rs"},
        "a wrong password of the broker": {
            "OUTBOX_BROKER_URL": right["OUTBOX_BROKER_URL"].replace(quoted_broker, f"{quoted_broker}x")
        },
        "no broker": {"OUTBOX_BROKER_URL": f"redis://:{quoted_broker}@{HOST}:{closed}/0"},
    }
    rules(stack, planted)
    for what, variables in wrong.items():
        for command in ("worker", "beat"):
            options = ["--pool=solo"] if command == "worker" else []
            process = stack.celery(
                command, "--loglevel=INFO", *options, name=command, OUTBOX_LOG_FORMAT=log_format, **variables
            )
            ready = "ready." if command == "worker" and "broker" not in what else "rror|beat: Starting|refused|denied"
            wait_until(partial(has_ended_or_said, process, ready), 60, f"{command} with {what}")
            assert planted.found_in(command_lines([process.pid]) if process.poll() is None else "") == set(), what
            process.kill()
            stack.forget(process)
            assert planted.found_in(process.log.read_text("utf-8", "replace")) == set(), (what, command)


@pytest.mark.soak
@pytest.mark.parametrize("log_format", LOG_FORMATS)
def test_an_unreachable_trace_collector_leaks_no_secret(log_format: str, guarded: Stack, planted: Planted) -> None:
    stack, away = guarded, f"http://ada:{planted.token}@{HOST}:{free_port()}/"
    rules(stack, planted)
    worker = stack.worker(processes=1, OUTBOX_LOG_FORMAT=log_format, **planted.tracing(away))
    stack.beat()
    append(stack)
    wait_until(lambda: "exporting span" in worker.log.read_text("utf-8"), 40, "the exporter's complaint")
    wait_until(lambda: stack.states("acme").get("failed") == 2, 40, "the work goes on")
    worker.stop()
    assert planted.found_in(worker.log.read_text("utf-8", "replace")) == set()


def has_ended_or_said(process: Process, what: str) -> bool:
    return process.poll() is not None or re.search(what, process.log.read_text("utf-8", "replace")) is not None


def every_command(group: click.Group, words: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    context = group.make_context("outbox", list(words), resilient_parsing=True)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        yield (*words, name)
        if isinstance(command, click.Group):
            yield from every_command(command, (*words, name))


def run(*words: str, **variables: str) -> str:
    """Run a program of ours to its end; return all that it printed."""
    done = subprocess.run(
        [sys.executable, *words],
        cwd=ROOT,
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    return f"{done.stdout}\n{done.stderr}"


OUTBOX = ("-c", "from outbox_core.cli import main; main()")

SHOWING = (
    ("stats", "--tenant", "acme"),
    ("effects", "list", "--tenant", "acme"),
    ("effects", "show", "--tenant", "acme", "acme|e1|blab"),
    ("explain", "event", "e1", "--tenant", "acme"),
    ("explain", "subscription", "blab", "--tenant", "acme"),
    ("explain", "run", "acme|e1|hook", "--tenant", "acme"),
    ("audit", "--tenant", "acme"),
    ("metrics", "--once"),
    ("dead", "list", "--tenant", "acme"),
    ("consumers", "list", "--tenant", "acme"),
    ("boards", "list", "--tenant", "acme"),
    ("cards", "list", "--tenant", "acme"),
    ("schema",),
    ("ingest", "--tenant", "acme", "/nowhere"),
)


def test_no_help_shows_a_secret_of_the_environment(
    planted: Planted, monkeypatch: pytest.MonkeyPatch, own_broker: EmbeddedRedis, mongo_server: EmbeddedMongo
) -> None:
    with mongo_user(mongo_server.url, planted.mongo) as mongo_url:
        addresses = {"OUTBOX_MONGO_URL": mongo_url, "OUTBOX_BROKER_URL": broker_with(own_broker, planted.broker)}
        for name, text in {**planted.settings(), **addresses}.items():
            monkeypatch.setenv(name, text)
        helps = "".join(CliRunner().invoke(commands, [*words, "--help"]).output for words in every_command(commands))
    assert helps.count("Usage: ") > 20
    assert planted.found_in(helps) == set()


@pytest.mark.soak
def test_no_command_prints_a_secret_in_its_answer_or_its_error(
    guarded: Stack, planted: Planted, tmp_path: Path
) -> None:
    stack = guarded
    rules(stack, planted)
    append(stack)
    worker = stack.worker(processes=1)
    stack.beat()
    wait_until(lambda: stack.states("acme").get("failed") == 2, 40, "both are dead letters")
    unsigned = tmp_path / "unsigned.ndjson"
    unsigned.write_text('{"headers": {"X-GitHub-Event": "issues"}, "body": "{}", "signature": "sha256=0"}\n')
    away = {"OUTBOX_MONGO_URL": f"mongodb://ada:{quote(planted.mongo, safe='')}@{HOST}:{free_port()}/?replicaSet=rs"}
    wrong = {"OUTBOX_MONGO_URL": os.environ["OUTBOX_MONGO_URL"].replace("://u", "://v")}
    asked = [[*words, "--json"] for words in SHOWING]
    asked += [list(words) for words in SHOWING if words[0] in {"effects", "explain", "dead", "metrics"}]
    results = [CliRunner().invoke(commands, words) for words in asked]
    answers = [f"{result.output}\n{result.stderr}\n{result.exception!r}" for result in results]
    answers += [
        run(*OUTBOX, "stats", "--tenant", "acme", **variables) for variables in (away, wrong, {"OUTBOX_BOTS": "none"})
    ]
    answers.append(run(*OUTBOX, "ingest", "--tenant", "acme", str(unsigned)))
    answers += [run("-m", "celery", "-A", "tasks", *words) for words in (("report",), ("inspect", "conf"))]
    told = "".join(answers)
    assert "OUTBOX_MONGO_URL=mongodb://***@" in told
    assert planted.found_in(told) == set()
    assert planted.found_in(command_lines([worker.pid])) == set()


def test_flower_shows_no_secret(guarded: Stack, planted: Planted) -> None:
    import httpx  # noqa: PLC0415 - no other test here asks a page

    stack, port = guarded, free_port()
    stack.worker(processes=1)
    flower = stack.celery(
        "flower", f"--address={HOST}", f"--port={port}", name="flower", FLOWER_UNAUTHENTICATED_API="1"
    )

    def page(path: str) -> str:
        return httpx.get(f"http://{HOST}:{port}{path}", timeout=10).text

    def knows_the_worker() -> bool:
        try:
            return "@test" in page("/api/workers?refresh=1")
        except httpx.HTTPError:
            return False

    wait_until(knows_the_worker, 40, "flower knows the worker")
    (worker,) = json.loads(page("/api/workers"))
    told = "".join(page(path) for path in ("/", "/workers", f"/worker/{worker}", "/broker", "/api/workers", "/metrics"))
    assert "broker" in told
    assert planted.found_in(told) == set()
    assert planted.found_in(flower.log.read_text("utf-8", "replace")) == set()
    assert planted.found_in(command_lines([flower.pid])) == set()
