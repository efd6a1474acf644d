"""A caller waits while bytes move, and nothing is sent after it has left."""

import socket
import threading
import time
from datetime import timedelta

import pytest

from outbox_core.common.wait_budget import wait_budget
from outbox_core.tasks.waits import Deadline, NoAnswerError, NotTakenError, WatchedSocket
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("C03")

SILENCE_S = 0.5


@pytest.fixture
def deadline():
    return Deadline("the server", SILENCE_S, probe=lambda: None)


@pytest.fixture
def ends():
    client, server = socket.socketpair()
    with client, server:
        yield WatchedSocket(client), server


def received(server):
    server.setblocking(False)
    try:
        return server.recv(100)
    except BlockingIOError:
        return b""


def keep_talking(client, server, seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        server.sendall(b".")
        client.recv(1)
        time.sleep(0.01)


def test_a_call_may_take_longer_than_the_deadline_while_bytes_move(deadline, ends):
    assert deadline.call(lambda _wait: keep_talking(*ends, 2 * SILENCE_S) or "done") == "done"
    assert deadline.silences == 0


@pytest.mark.long
def test_a_probe_that_never_returns_is_followed_by_another():
    has_ended = threading.Event()
    waits_s = [0, None]
    deadline = Deadline("the server", 0.05, probe=lambda: has_ended.wait(waits_s.pop()))
    try:
        with pytest.raises(NoAnswerError):
            deadline.call(lambda _wait: has_ended.wait())
        wait_until(lambda: not deadline.is_silent, 10)
    finally:
        has_ended.set()


def test_a_call_that_connects_late_does_not_send(deadline):
    has_left = threading.Event()
    may_send = []
    with pytest.raises(NoAnswerError) as raised:
        deadline.call(lambda wait: has_left.wait(10) and may_send.append(wait.begin_sending()))
    has_left.set()
    wait_until(lambda: may_send)
    assert may_send == [False]
    assert not raised.value.may_have_arrived


def test_a_request_without_an_answer_may_have_arrived_and_its_rest_is_not_sent(deadline, ends):
    client, server = ends
    has_left = threading.Event()
    refused = []

    def send(wait):
        wait.begin_sending()
        client.sendall(b"first")
        has_left.wait(10)
        try:
            client.sendall(b"second")
        except NotTakenError as error:
            refused.append(error)

    with pytest.raises(NoAnswerError) as raised:
        deadline.call(send)
    has_left.set()
    wait_until(lambda: refused)
    assert raised.value.may_have_arrived
    assert received(server) == b"first"


def test_an_application_leaves_a_slow_server_before_it_sends(deadline, ends):
    may_send = []

    def connect(wait):
        while wait.has_caller():
            keep_talking(*ends, 0.05)
        may_send.append(wait.begin_sending())

    with wait_budget(timedelta(seconds=SILENCE_S)):
        with pytest.raises(NotTakenError, match="too slowly"):
            deadline.call(connect)
        with pytest.raises(NotTakenError, match="no time left"):
            deadline.call(connect)
    wait_until(lambda: may_send)
    assert may_send == [False]
    assert deadline.silences == 0


def test_an_application_waits_for_the_answer_to_what_it_has_sent(deadline, ends):
    with wait_budget(timedelta(seconds=SILENCE_S)):
        assert deadline.call(lambda wait: wait.begin_sending() and keep_talking(*ends, 2 * SILENCE_S) is None)
