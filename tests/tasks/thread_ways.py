"""The ways in which a task can have other threads, greenlets and coroutines call a function."""

import asyncio
import multiprocessing.pool
import queue
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import copy_context
from functools import partial

import anyio.to_thread
import gevent.pool
import gevent.threadpool
from asgiref.sync import sync_to_async


def _settle(future, function):
    try:
        future.set_result(function())
    except Exception as error:  # noqa: BLE001 - `result` raises it
        future.set_exception(error)


def in_thread(function, **options):
    """Call a function in a new thread, and return its result."""
    future = Future()
    thread = threading.Thread(target=_settle, args=(future, function), **options)
    thread.start()
    thread.join()
    return future.result()


def _in_callback(function):
    future, is_added = Future(), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(is_added.wait, 30).add_done_callback(lambda _: _settle(future, function))
        is_added.set()
    return future.result()


def _in_own_executor(function):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


def _in_own_loop(start):
    async def main():
        return await start()

    return _in_own_executor(lambda: asyncio.run(main()))  # This thread may have a loop already.


def _in_gevent_threads(function):
    pool = gevent.threadpool.ThreadPool(1)
    thread = pool.apply(threading.current_thread)
    try:
        return pool.map(lambda _: _outcome(function), [0])[0].result()
    finally:
        pool.kill()
        # Before Python 3.13, a thread that `threading` has not started stays listed after its end.
        with threading._active_limbo_lock:
            if threading._active.get(thread.ident) is thread:
                del threading._active[thread.ident]


def _in_link(function):
    future = Future()
    gevent.spawn(int).link(lambda _: _settle(future, function))
    while not future.done():
        gevent.sleep(0.001)
    return future.result()


def _outcome(function):
    """Return a finished future, so that gevent has no error to print."""
    future = Future()
    _settle(future, function)
    return future


class Consumer:
    """A thread that calls the functions in a queue. The first caller starts it, unless `start` was called."""

    def __init__(self, *, daemon):
        self._queue = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._serve, daemon=daemon)

    def start(self):
        if not self._thread.ident:
            self._thread.start()
        return self

    def _serve(self):
        while item := self._queue.get():
            _settle(*item)

    def __call__(self, function):
        if threading.current_thread() is self._thread:
            return function()
        self.start()
        self._queue.put((future := Future(), function))
        return future.result(30)

    def close(self):
        if self._thread.ident:
            self._queue.put(None)
            self._thread.join()


class Ways(ExitStack):
    """Functions that call their argument elsewhere, and return its result. The shared pools last until it is closed."""

    def __init__(self):
        super().__init__()
        executor = self.enter_context(ThreadPoolExecutor(3))
        pool = multiprocessing.pool.ThreadPool(3)
        self.callback(pool.join)
        self.callback(pool.terminate)

        def in_pools_callback(function):
            future = Future()
            with multiprocessing.pool.ThreadPool(1) as own:
                own.apply_async(int, callback=lambda _: _settle(future, function)).get()
            own.join()
            return future.result()

        def consumer(**options):
            self.callback((made := Consumer(**options)).close)
            return made

        self.jobs = {
            "shared executor": lambda function: executor.submit(function).result(),
            "own executor": _in_own_executor,
            "callback of a future": _in_callback,
            "multiprocessing's apply": pool.apply,
            "multiprocessing's imap": lambda function: next(pool.imap(func=lambda _: function(), iterable=[0])),
            "multiprocessing's callback": in_pools_callback,
            "gevent's pool": lambda function: gevent.pool.Pool(1).map(lambda _: _outcome(function), [0])[0].result(),
            "gevent's threads": _in_gevent_threads,
            "run_in_executor": lambda one: _in_own_loop(lambda: asyncio.get_running_loop().run_in_executor(None, one)),
        }
        """Those that pass on the tenant and the tags."""
        self.with_context = {
            "thread with the context": lambda function: in_thread(partial(copy_context().run, function)),
            "to_thread": lambda function: _in_own_loop(lambda: asyncio.to_thread(function)),
            "sync_to_async": lambda function: _in_own_loop(sync_to_async(function, thread_sensitive=False)),
            "anyio": lambda function: _in_own_loop(lambda: anyio.to_thread.run_sync(function)),
        }
        self.threads = {
            "thread": in_thread,
            "daemon thread": lambda function: in_thread(function, daemon=True),
            "greenlet": lambda function: gevent.spawn(_outcome, function).get().result(),
            "link of a greenlet": _in_link,
            "consumer that a task starts": consumer(daemon=True),
            "consumer that the application starts": consumer(daemon=False).start(),
        }
        """Those that have no tenant."""
        self.all = self.jobs | self.with_context | self.threads
