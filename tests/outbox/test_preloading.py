"""Nothing that was made before a fork or a monkey patch is relied on after it."""

import os
import subprocess
import sys
import threading
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

import pytest

from outbox_core.common.process import PerProcess
from outbox_core.engine.telemetry.context import LogThrottle
from outbox_core.observers.listeners import BoundedCall

pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")


def holds_in_child(check):
    child = os.fork()
    if child == 0:
        try:
            os._exit(0 if check() else 1)
        finally:
            os._exit(2)
    return os.waitpid(child, 0)[1] == 0


@pytest.mark.long
@pytest.mark.promise("E28")
@pytest.mark.parametrize(
    "words",
    [
        "calls fork patch",
        "calls use fork patch",
        "calls use patch",
        "calls patch use fork",
        "handles hold fork patch",
        "traces fork patch",
        "identity name fork_in_c",
    ],
)
def test_a_preloaded_application_works(words, mongo_server):
    environment = {**os.environ, "OUTBOX_MONGO_URL": mongo_server.url, "OUTBOX_MONGO_DB": f"test_{uuid4().hex}"}
    command = [sys.executable, "-P", str(Path(__file__).with_name("preloaded.py")), *words.split()]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=90, check=False)
    assert result.returncode == 0, result.stderr


def test_a_child_creates_its_own_value_and_the_parent_keeps_its_own():
    value = PerProcess(object)
    parents = value.get()
    assert holds_in_child(lambda: value.peek() is None and value.get() is not parents)
    assert value.get() is parents


def test_a_failed_creation_is_tried_again():
    divisors = [1, 0]
    value = PerProcess(lambda: 1 / divisors.pop())
    with pytest.raises(ZeroDivisionError):
        value.get()
    assert value.get() == 1


def test_a_callback_that_runs_during_a_fork_does_not_silence_the_child():
    release = threading.Event()
    bounded = BoundedCall("notice", lambda hangs: hangs and release.wait(), timedelta(0))
    try:
        assert not bounded.call(argument=True)
        bounded._bound_s = 30
        assert holds_in_child(lambda: bounded.call(argument=False))
    finally:
        release.set()


def test_a_log_throttle_that_is_locked_during_a_fork_is_free_in_the_child():
    throttle = LogThrottle()
    with throttle._lock.get():
        assert holds_in_child(lambda: not throttle._lock.get().locked() and throttle.is_time("message", 0))
