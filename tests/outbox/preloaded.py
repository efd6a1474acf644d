"""An application that is imported, and possibly used, before a fork or a monkey patch, as under a preloading server.

Usage: preloaded.py SCENARIO STEP... Each argument names a function, or is `patch`. The scenario runs last.
"""

import asyncio
import ctypes
import faulthandler
import os
import sys
import threading
import time
import warnings

from celery import Celery
from gevent import monkey

from outbox_core import DurableTask, install
from outbox_core.common.system import writer_id
from outbox_core.engine.run.event_loop import run_coroutine
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.telemetry import otel

app = Celery("shop", broker="memory://", task_cls=DurableTask)
outbox = install(app)
kept = {}


@app.task(name="send")
def send():
    pass


def together(call):
    results = []
    threads = [threading.Thread(target=lambda: results.append(call())) for _ in range(10)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(results) == 10
    return results


async def running_loop():
    return asyncio.get_running_loop()


def use():
    outbox.ensure_schema()
    outbox.append("acme", type="before")
    kept.update(store=outbox.store, loop=run_coroutine(running_loop()), writer=writer_id())


def hold():
    """Keep handles in module variables, before their client has connected."""
    kept.update(boards=outbox.boards("acme"), consumers=outbox.consumers("acme"))


def fork(call=os.fork):
    if child := call():
        os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


def fork_in_c():
    """As uWSGI does by default: Python's fork handlers do not run."""
    fork(ctypes.PyDLL(None).fork)


def calls():
    opened = outbox._resources._create

    def open_slowly():
        time.sleep(0.05)  # Switches greenlets, as importing the driver does.
        return opened()

    outbox._resources._create = open_slowly
    assert len({result.id for result in together(send.delay)}) == 10
    assert len(outbox.tenant("default").part(MongoAdministeredEffects).list(limit=20)) == 10
    assert outbox.store is not kept.get("store")
    assert run_coroutine(running_loop()) is not kept.get("loop")
    assert writer_id() != kept.get("writer")


def handles():
    assert together(kept["consumers"].all) == [[]] * 10
    assert together(lambda: kept["boards"].cards("main")) == [[]] * 10
    assert kept["boards"]._runtime.worker == outbox.runtime.worker


def traces():
    os.environ["OTEL_TRACES_EXPORTER"] = "none"
    assert len(set(together(otel._provider))) == 1
    otel.flush_spans()


def identity():
    assert f":{os.getpid()}:" in outbox.runtime.worker
    assert outbox.runtime.writer != kept["writer"]


def name():
    kept.update(writer=outbox.runtime.writer)


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    scenario, *steps = sys.argv[1:]
    for step in steps:
        {**globals(), "patch": monkey.patch_all}[step]()
    faulthandler.dump_traceback_later(30, exit=True)
    globals()[scenario]()
    os._exit(0)
