"""The main process's connections to the processes of its pool."""

import os
import pickle
import socket
from contextlib import closing

import pytest

from outbox_core.engine.model.leases import Held
from outbox_core.worker.celery.runs import PoolProcesses, RunState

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
