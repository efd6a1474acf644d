"""The checks of a process's runs, and the main process's connections to the processes of its pool."""

import os
import pickle
import socket
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from outbox_core.engine.model.leases import Held
from outbox_core.worker.celery.runs import PoolProcesses, Runs, RunState, held_as

PID = 7
HELD = Held("default|#task|convert", "claim")
ANSWER = pickle.dumps(RunState(has_begun=True))


@pytest.fixture
def processes():
    with closing(PoolProcesses()) as made:
        yield made


def answer_and_exit(processes, answer):
    """Play a process that is asked about its run. Return the inode of the main process's socket."""
    own, other = socket.socketpair()
    with own:
        with other:
            inode = os.fstat(other.fileno()).st_ino
            socket.send_fds(processes.registrations, [PID.to_bytes(8)], [other.fileno()])
        processes.update()
        assert processes.check(PID, HELD) is None
        own.recv(1_000)
        own.sendall(answer)
    return inode


def open_inodes():
    paths = (f"/dev/fd/{name}" for name in os.listdir("/dev/fd"))  # noqa: PTH208 - one closes meanwhile
    return {os.stat(path).st_ino for path in paths if os.path.exists(path)}  # noqa: PTH110, PTH116 - as above


@pytest.mark.parametrize("answer", [ANSWER, ANSWER[:-5], b""], ids=["whole", "cut", "none"])
def test_the_socket_of_a_process_that_has_exited_is_closed_although_nobody_asks_for_its_answer(processes, answer):
    inode = answer_and_exit(processes, answer)
    assert inode in open_inodes()
    processes.update()
    processes.update()
    assert inode not in open_inodes()


def test_the_result_that_a_process_has_sent_before_it_exited_is_returned(processes):
    state = RunState(has_begun=True, result="stored by the main process")
    answer_and_exit(processes, pickle.dumps(state))
    processes.update()
    assert processes.check(PID, HELD) == state


def test_a_round_of_checks_reads_the_stacks_once_and_keeps_no_variable_alive():
    runs, begun, end = Runs(), threading.Barrier(6), threading.Event()
    awaiting = SimpleNamespace(interrupts=[print])
    jobs = [SimpleNamespace(effect=SimpleNamespace(effect_id=n), claim_id="c", cancellation=awaiting) for n in range(5)]

    def run(job):
        variable = threading.Event()
        with runs.running(job):
            begun.wait()
            end.wait()
        return weakref.ref(variable)

    with ThreadPoolExecutor(len(jobs)) as pool, patch("sys._current_frames", wraps=sys._current_frames) as read:
        variables = pool.map(run, jobs)
        begun.wait()
        states = list(map(runs.checks().state_of, map(held_as, jobs)))
        end.set()
    assert (states, read.call_count) == ([RunState(has_begun=True)] * 5, 1)
    assert [variable() for variable in variables] == [None] * 5
