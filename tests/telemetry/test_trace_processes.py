"""Whose provider makes a process's spans: the application's, or one of the OTEL_* variables, made after a fork."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from outbox_core.engine.telemetry.context import Spans
from outbox_core.errors import ConfigurationError
from outbox_core.outbox import Outbox
from outbox_core.settings import load_settings

ROOT = Path(__file__).parents[2]
pytestmark = [pytest.mark.long, pytest.mark.promise("O05")]

SPAN = """
import os, sys
from outbox_core.outbox import Outbox
from outbox_core.events.append import new_event
from outbox_core.common.system import SystemEntropy

outbox = Outbox.from_settings()

def span(tenant):
    # The store is not asked.
    with outbox.runtime.spans.append(tenant, [new_event(SystemEntropy(), type="t")]):
        pass

"""

FORKED = (
    SPAN
    + """
def in_child(tenant):
    child = os.fork()
    if child == 0:
        span(tenant)
        outbox.flush_spans()
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0

in_child("child-of-a-silent-parent")
span("parent")
in_child("child-1")
in_child("child-2")
"""
)

BLOCKED = """
import sys
sys.modules["opentelemetry"] = None
import outbox_core, tasks
from outbox_core import Outbox, bot

ran = []
local = Outbox.local(bots={"it": lambda run: ran.append(run.event.trace)})
local.subscribe("acme", "s", "it")
local.append("acme", type="t", trace={"traceparent": "kept"})
assert ran == [{"traceparent": "kept"}], ran
"""

COMMAND = """
import sys
sys.modules["opentelemetry"] = None
from outbox_core.cli import main
sys.argv[1:] = ["schema"]
main()
"""


def python(program: str, **variables: str) -> subprocess.CompletedProcess[str]:
    kept = {name: text for name, text in os.environ.items() if not name.startswith(("OUTBOX_", "OTEL_"))}
    return subprocess.run(
        [sys.executable, "-c", program],
        cwd=ROOT,
        env={**kept, **variables},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def tenants(printed: str) -> list[str]:
    return re.findall(r'"outbox.tenant": "([^"]+)"', printed)


def test_each_process_of_a_fork_exports_its_own_spans_and_none_twice() -> None:
    done = python(FORKED, OUTBOX_TRACES="env", OTEL_TRACES_EXPORTER="console")
    assert done.returncode == 0, done.stderr
    assert sorted(tenants(done.stdout)) == ["child-1", "child-2", "child-of-a-silent-parent", "parent"]
    assert done.stderr == ""
    assert set(re.findall(r'"service.name": "([^"]+)"', done.stdout)) == {"outbox"}


@pytest.mark.parametrize(
    "named", [{"OTEL_SERVICE_NAME": "shop"}, {"OTEL_RESOURCE_ATTRIBUTES": "service.name=shop,zone=a"}]
)
def test_the_environments_name_of_the_service_is_kept(named: dict[str, str]) -> None:
    done = python(SPAN + "span('t')", OUTBOX_TRACES="env", OTEL_TRACES_EXPORTER="console", **named)
    assert set(re.findall(r'"service.name": "([^"]+)"', done.stdout)) == {"shop"}, done.stderr


@pytest.mark.parametrize("traces", ["app", "env"])
def test_the_provider_that_an_application_sets_is_used_and_none_is_made_beside_it(traces: str) -> None:
    setting = """
from opentelemetry import trace
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, ConsoleSpanExporter
theirs = TracerProvider(resource=Resource.create({"service.name": "theirs"}), shutdown_on_exit=False)
theirs.add_span_processor(SimpleSpanProcessor(ConsoleSpanExporter()))
trace.set_tracer_provider(theirs)
span("later")
assert trace.get_tracer_provider() is theirs
"""
    # It may be set after the outbox is made, as by a framework that starts late.
    done = python(SPAN + setting, OUTBOX_TRACES=traces, OTEL_TRACES_EXPORTER="console")
    assert tenants(done.stdout) == ["later"], done.stderr
    assert set(re.findall(r'"service.name": "([^"]+)"', done.stdout)) == {"theirs"}


def test_what_a_library_traces_in_a_child_is_sent_where_the_parent_traced_before_the_fork() -> None:
    """Its tracer is the parent's provider's: the one that a process sets is set for good."""
    forking = """
from opentelemetry import trace
span("parent")
child = os.fork()
if child == 0:
    with trace.get_tracer("a library").start_as_current_span("a query"):
        span("child")
    outbox.flush_spans()
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
"""
    done = python(SPAN + forking, OUTBOX_TRACES="env", OTEL_TRACES_EXPORTER="console")
    assert done.returncode == 0, done.stderr
    assert sorted(tenants(done.stdout)) == ["child", "parent"]
    assert done.stdout.count('"name": "a query"') == 1


@pytest.mark.parametrize(
    ("variable", "text", "said"),
    [("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "5000", "max_export_batch_size"), ("OTEL_BSP_SCHEDULE_DELAY", "0", "schedule")],
)
def test_a_wrong_variable_is_reported_once_and_costs_no_further_span_anything(
    variable: str, text: str, said: str
) -> None:
    counting = """
from opentelemetry.sdk.trace import TracerProvider
made, init = [], TracerProvider.__init__
TracerProvider.__init__ = lambda self, **given: made.append(self) or init(self, **given)
for _ in range(3):
    span("t")
print("made", len(made))
"""
    done = python(SPAN + counting, OUTBOX_TRACES="env", OTEL_TRACES_EXPORTER="console", **{variable: text})
    assert done.stdout == "made 1\n"
    (told,) = (line for line in done.stderr.splitlines() if "tracing is disabled" in line)
    assert said in told


def test_what_a_bot_traces_by_itself_goes_to_the_provider_of_the_environment_too() -> None:
    theirs = """
span("t")
from opentelemetry import trace
with trace.get_tracer("a library").start_as_current_span("a query"):
    pass
"""
    done = python(SPAN + theirs, OUTBOX_TRACES="env", OTEL_TRACES_EXPORTER="console")
    assert '"name": "a query"' in done.stdout, done.stderr


@pytest.mark.parametrize("traces", [None, "off", "app"])
def test_without_a_provider_nothing_is_exported(traces: str | None) -> None:
    given = {"OTEL_TRACES_EXPORTER": "console"} | ({"OUTBOX_TRACES": traces} if traces else {})
    done = python(SPAN + "span('t')", **given)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_a_collector_that_never_answers_holds_up_neither_the_work_nor_the_end() -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen()
        endpoint = f"http://127.0.0.1:{silent.getsockname()[1]}/"
        # The exporter would wait for five minutes; the process is given one.
        patient = {"OTEL_EXPORTER_OTLP_ENDPOINT": endpoint, "OTEL_EXPORTER_OTLP_TIMEOUT": "300"}
        done = python(SPAN + "for _ in range(3_000): span('t')\nprint('worked')", OUTBOX_TRACES="env", **patient)
    assert (done.returncode, done.stdout) == (0, "worked\n"), done.stderr


def test_everything_else_works_without_opentelemetry() -> None:
    done = python(BLOCKED)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.promise("O06")
@pytest.mark.parametrize("traces", ["app", "env"])
def test_traces_without_opentelemetry_are_refused_in_one_line_that_says_what_to_install(traces: str) -> None:
    done = python(COMMAND, OUTBOX_TRACES=traces)
    assert (done.returncode, done.stdout) == (2, "")
    (line,) = done.stderr.splitlines()
    assert "OUTBOX_TRACES" in line
    assert "effect-outbox[otel]" in line


@pytest.mark.promise("O06")
@pytest.mark.parametrize("name", ["jaeger", "otlp_proto_grpc", "x" * 500])
def test_an_exporter_that_is_not_installed_is_refused_by_name(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for given in list(os.environ):
        if given.startswith("OUTBOX_"):
            monkeypatch.delenv(given)
    monkeypatch.setenv("OUTBOX_TRACES", "env")
    monkeypatch.setenv("OTEL_TRACES_EXPORTER", name)
    outbox = Outbox.from_settings()
    with pytest.raises(ConfigurationError, match=f"OTEL_TRACES_EXPORTER: no exporter '{name[:40]}' is installed"):
        _ = outbox.runtime


def test_spans_are_off_unless_they_are_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    for given in list(os.environ):
        if given.startswith("OUTBOX_"):
            monkeypatch.delenv(given)
    assert load_settings().traces == "off"
    with closing(Outbox.from_settings()) as outbox:
        assert type(outbox.runtime.spans) is Spans
