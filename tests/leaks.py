"""A pytest plug-in that fails a test which leaves a thread or a process running.

What a session's fixture starts is not counted. While a module's fixture is active, the check waits for its teardown.
"""

import ctypes
import os
import sys
import threading
import time
import traceback
from contextlib import contextmanager, suppress

import psutil
import pytest

_PR_SET_CHILD_SUBREAPER = 36
_PER_PROCESS = ("outbox-async_", "outbox-asyncio", "asyncio_", "outbox-events_")
"""The threads that the outbox starts once in a process, and that wait for work until it exits."""

parents = {os.getpid()}
"""The processes that start programs for tests."""

_known_threads = set()
_known_pids = set()
_module_fixtures = []


@contextmanager
def kept_for_the_session():
    """Do not count the threads and processes that the block starts."""
    threads = set(threading.enumerate())
    pids = set(psutil.pids())
    try:
        yield
    finally:
        _known_threads.update(set(threading.enumerate()) - threads)
        _known_pids.update(set(psutil.pids()) - pids)


def pytest_addoption(parser):
    parser.addini("leak_timeout", "seconds that a test's threads and processes may take to end", default="10")


def pytest_configure():
    """On Linux, become the parent of orphaned descendants, so that they are found too."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


@pytest.fixture(scope="session", autouse=True)
def _record_thread_origins():
    """The name of a library's thread does not say which code caused it."""
    start = threading.Thread.start

    def start_with_origin(thread):
        thread.origin = [f"{frame.f_code.co_filename}:{line}" for frame, line in traceback.walk_stack(sys._getframe(1))]
        start(thread)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(threading.Thread, "start", start_with_origin)
        yield


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup():
    if not _module_fixtures:
        _known_threads.clear()
        _known_threads.update(threading.enumerate())
        _known_pids.clear()
        _known_pids.update(psutil.pids())


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef):
    if fixturedef.scope == "session":
        with kept_for_the_session():
            return (yield)
    if fixturedef.scope != "function":
        _module_fixtures.append(fixturedef)
        fixturedef.addfinalizer(lambda: _module_fixtures.remove(fixturedef))
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    result = yield
    if not _module_fixtures:
        _require_ended(float(item.config.getini("leak_timeout")))
    return result


def _require_ended(timeout_s):
    deadline = time.monotonic() + timeout_s
    delay_s = 0.005
    while time.monotonic() < deadline:
        if not _new_threads() and not _new_processes():
            return
        time.sleep(delay_s)
        delay_s = min(2 * delay_s, 0.2)
    left = ["\n  from ".join([f"thread {thread.name}", *getattr(thread, "origin", ())]) for thread in _new_threads()]
    for process in _new_processes():
        with suppress(psutil.NoSuchProcess):
            left.append(f"process {process.pid} ({' '.join(process.cmdline())})")
            for one in (process, *process.children(recursive=True)):
                one.kill()
    if left:
        pytest.fail("\n".join([f"still running {timeout_s:g} s after the test:", *left]), pytrace=False)


def _new_threads():
    new = [thread for thread in threading.enumerate() if thread not in _known_threads]
    busy = [thread for thread in new if not _waits_for_work(thread) and not _is_closed_monitor(thread)]
    return [thread for thread in busy if hasattr(thread, "_target")]  # It loses that if it has ended meanwhile.


def _waits_for_work(thread):
    frame = sys._current_frames().get(thread.ident)
    is_idle = frame is None or frame.f_code.co_name in {"_worker", "select"}
    return thread.name.startswith(_PER_PROCESS) and is_idle


def _is_closed_monitor(thread):
    """The threads of a closed MongoClient sleep for up to half a second before they end."""
    executor = getattr(getattr(thread, "_target", None), "__self__", None)
    return thread.name.startswith("pymongo_") and getattr(executor, "_stopped", False)


def _new_processes():
    running = []
    for pid in set(psutil.pids()) - _known_pids:
        with suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)  # Nothing else waits for an orphan that has ended.
        with suppress(psutil.Error):
            process = psutil.Process(pid)
            if process.ppid() in parents and process.status() != psutil.STATUS_ZOMBIE:
                running.append(process)
    return running
