"""Tasks that are hard to end, and a remote control command that damages a worker's record of its pool."""

import ctypes
import errno
import os
import signal
import time
from contextlib import suppress

from celery.concurrency import asynpool
from celery.worker.control import control_command

from outbox_core.worker.celery.request import EffectRequest
from tests.tasks.shop import note

FAULTS = {}


def add_to(shop):
    """Give the tasks to the sender and to the workers that start afterwards."""
    register(shop.app)
    with (shop.folder / "tasks.py").open("a") as module:
        module.write("from tests.tasks import pool_faults\npool_faults.register(app)\n")
    return shop


def register(app):
    for function in (deadlock, clean_up, miss_signal, catch_once, fail_with, stop_child):
        app.task(function, name=function.__name__, shared=False, bind=True)


def deadlock(self):
    """Block in C code that holds the GIL and that no signal interrupts."""
    note(self, os.getpid())
    mutex, libc = ctypes.create_string_buffer(64), ctypes.PyDLL(None)
    libc.pthread_mutex_lock(mutex)
    libc.pthread_mutex_lock(mutex)


def clean_up(self):
    try:
        note(self, os.getpid())
        time.sleep(600)
    finally:
        time.sleep(0.5)
        note(self, "cleaned up")


def miss_signal(self):
    """Like a process that gets its signals just before a system call, be interrupted only by a later one."""
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGURG})
        note(self, os.getpid())
        signal.sigwait({signal.SIGURG})
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGURG})
        time.sleep(600)
    finally:
        note(self, "cleaned up")


def catch_once(self):
    with suppress(BaseException):
        note(self, os.getpid())
        time.sleep(600)
    time.sleep(600)


def stop_child(_self):
    """Fork a process, and return whether SIGTERM ends it."""
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            os.write(writer, b"started")
            for _ in range(100):
                time.sleep(0.1)
            os.write(writer, b"ignored")
        finally:
            os._exit(0)
    os.close(writer)
    os.read(reader, 7)
    os.kill(pid, signal.SIGTERM)
    os.waitpid(pid, 0)
    return os.read(reader, 7).decode() or "ended"


def fail_with(self, size):
    """The exception is part of the result that the process sends."""
    note(self, os.getpid())
    raise ValueError(b"x" * size)


@control_command()
def damage(state, fault):
    FAULTS[fault](state.consumer)
    return "done"


def fault(function):
    FAULTS[function.__name__] = function


def once(name, replacement):
    """Replace the next call of a method of a task's request."""

    def call(request, *args):
        setattr(EffectRequest, name, original)
        return replacement(request, lambda: original(request, *args))

    original = getattr(EffectRequest, name)
    setattr(EffectRequest, name, call)


def after(name, action):
    once(name, lambda request, call: (call(), action(request)))


@fault
def forget_request(consumer):
    def forget(request, _call):
        request.may_start()
        request.feeder.forget(request)
        consumer.controller.semaphore.release()

    once("execute_using_pool", forget)


@fault
def skip_submission(consumer):
    once("execute_using_pool", lambda request, _: (request.may_start(), consumer.controller.semaphore.release()))


@fault
def drop_queued_job(consumer):
    after("execute_using_pool", lambda _: consumer.pool._pool.outbound_buffer.clear())


@fault
def forget_running_job(_consumer):
    after("on_accepted", lambda request: request.pool_result.discard())


@fault
def drop_result(_consumer):
    once("_returned", lambda *_: None)


@fault
def take_slots(consumer):
    consumer.controller.semaphore.value = 0


@fault
def mark_processes_busy(consumer):
    pool = consumer.pool._pool
    pool._busy_workers.update(pool._all_inqueues)


@fault
def stop_reading(consumer):
    for fd in consumer.pool._pool._fileno_to_outq:
        consumer.hub.remove_reader(fd)


@fault
def drop_time_limit(consumer):
    after("on_accepted", lambda request: consumer.pool._pool.on_timeout_cancel(request.pool_result))


@fault
def raise_in_pool(_consumer):
    once("target", lambda *_: (int, ()))


@fault
def flush_and_release(consumer):
    """Lose the connection twice before a process gets the next job, while other jobs are released."""

    def flush(request):
        consumer.on_close()
        consumer.on_close()
        request.feeder.note_released()

    after("execute_using_pool", flush)


@fault
def disconnect_during_result(consumer):
    """Lose the connection when the event loop has read a part of a result."""

    receive = asynpool.ResultHandler._recv_message
    defaults = receive.__defaults__

    steps = ["read a part", "wait"]

    def read_part(fd, buffer, size):
        if size < 500 or not steps:
            return defaults[0](fd, buffer, size)
        if steps.pop(0) == "read a part":
            return defaults[0](fd, buffer, 10)
        consumer.hub.call_soon(disconnect)
        raise BlockingIOError(errno.EAGAIN, "the rest has not been written")

    def disconnect():
        raise consumer.connection_errors[0]("lost during a result")

    receive.__defaults__ = (read_part, *defaults[1:])
