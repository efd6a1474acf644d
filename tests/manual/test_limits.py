"""The tasks with limits in docs/how-to/flow-control.md behave as the guide says."""

import os
import subprocess
import sys

import pytest

from tests.manual.programs import ROOT, programs_of

pytestmark = pytest.mark.long

BLOCKS = programs_of("docs/how-to/flow-control.md")

SETUP = """
import httpx
from celery import Celery
from outbox_core import install
from outbox_core.testing import OutboxTest

app = Celery("assistant")
outbox = install(app, durable=["*"])
responses = []
asked = []

def call_model(text):
    asked.append(text)
    return responses.pop() if responses else httpx.Response(200, json={"total_tokens": 100, "text": "Yes"})
"""


def block(containing):
    (found,) = (code for code in BLOCKS if containing in code)
    return found


def run(scenario, containing="# assistant.py"):
    """Run a scenario in the kit, in a process of its own because the names of limits are global. Return its output."""
    lines = [line for part in scenario for line in part.splitlines()]
    program = SETUP + block(containing) + "\n    ".join(["with OutboxTest(app=app) as test:", *lines])
    environment = {
        **os.environ,
        "PYTHONPATH": str(ROOT),
        "CELERY_BROKER_URL": "memory://",
        "OUTBOX_MONGO_URL": "mongodb://127.0.0.1:1/",
    }
    done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


def test_a_larger_plan_applies_to_the_waiting_calls_of_one_customer():
    call = block("ask.apply_async").strip()
    scenario = [
        f"for _ in range(40): {call}",
        "for _ in range(40): ask.apply_async(('bob', 'Hello'), tenant='globex')",
        "test.run_for('14s')",
        "print(len(asked) - asked.count('Hello'), asked.count('Hello'))",
        block("outbox.set_limit"),
        "test.run_for('15s')",
        "print(len(asked) - asked.count('Hello'), asked.count('Hello'))",
    ]
    assert run(scenario) == ["14", "14", "40", "19"]


def test_a_reported_cost_and_a_hold_delay_the_next_call():
    scenario = [
        "responses.append(httpx.Response(429, headers={'Retry-After': '600'}))",
        "responses.append(httpx.Response(200, json={'total_tokens': 180_000, 'text': 'A book'}))",
        "for _ in range(2): ask.delay('ann', 'Write.')",
        "for seconds in (110, 20, 580, 20): test.run_for(seconds); print(len(asked))",
    ]
    assert run(scenario) == ["1", "2", "2", "3"]


def test_a_fourth_import_starts_when_one_of_its_customers_has_finished():
    scenario = [
        "def read(document_id): asked.append(document_id)",
        "read_pages = app.task(read)",
        "calls = [import_document.apply_async((number,), tenant='acme') for number in range(4)]",
        "import_document.apply_async((9,), tenant='globex')",
        "test.run_for('1h'); print(*sorted(asked))",
        "outbox.signal(calls[1].id, 'approval', True, tenant='acme')",
        "test.run_for('1s'); print(asked[-1])",
    ]
    assert run(scenario, "# imports.py") == ["0", "1", "2", "9", "3"]


def test_two_calls_start_each_second():
    scenario = [
        "calls = [geocode.delay(city) for city in range(30)]",
        "test.run_for(9.9); print(sum(call.ready() for call in calls))",
    ]
    (started,) = run(scenario, "def geocode")
    assert 20 <= int(started) <= 22  # The documented margin of this rate is 2.


def test_retry_after_holds_a_shared_limit():
    scenario = [
        "call_github = call_model",
        "responses.append(httpx.Response(429, headers={'Retry-After': '600'}))",
        "sync_repo.delay('celery')",
        "for seconds in (590, 20): test.run_for(seconds); print(len(asked))",
    ]
    assert run(scenario, "def sync_repo") == ["1", "2"]


def test_a_note_waits_only_for_the_earlier_note_of_its_customer():
    scenario = [
        "add_note.apply_async(('ann', 'first'), countdown=60)",
        "calls = [add_note.delay(customer, 'second') for customer in ('ann', 'bob')]",
        "for _ in range(2): test.run_for(40); print(*(call.ready() for call in calls))",
    ]
    assert run(scenario, "def add_note") == ["False", "True", "True", "True"]


def test_debounced_calls_run_once_with_the_latest_arguments():
    scenario = [
        "first, second = reindex.delay('home', 'draft'), reindex.delay('home', 'final')",
        "test.run_for(31); print(first.id == second.id, second.get())",
    ]
    assert run(scenario, "def reindex") == ["True", "final"]
