"""Tasks and bots that hold a `Document` in a local variable, and end in every way but a plain return."""

import asyncio
import gc
import logging
import time
from contextlib import suppress
from traceback import walk_tb
from types import TracebackType

from celery import signals
from celery.exceptions import Ignore, Reject

from outbox_core import Batch, Match, RetryLater, bot
from tests.tasks.shop import note

LATER_S = 600
ARGUMENT = "an argument"
log = logging.getLogger(__name__)


class Document:
    pass


class DamagedError(Exception):
    def __init__(self, document=None):
        super().__init__()
        self.document = document

    def __reduce__(self):
        return DamagedError, ()


def convert(error=ValueError):
    document = Document()  # noqa: F841 - it must be freed
    raise error("the document is damaged")


def caught():
    try:
        convert()
    except ValueError as error:
        return error


def fails(_self, _argument):
    convert()


def returns(_self, _argument):
    caught()


def retries(self, _argument):
    raise self.retry(exc=caught(), countdown=LATER_S)


def postpones(_self, _argument):
    convert(lambda text: RetryLater(LATER_S, text))


def ignores(_self, _argument):
    convert(Ignore)


def rejects(_self, _argument):
    convert(Reject)


def chains(_self, _argument):
    raise KeyError from caught()


def groups(_self, _argument):
    raise ExceptionGroup("several", [caught(), ExceptionGroup("inner", [caught()])])


def cannot_be_pickled(_self, _argument):
    convert(lambda text: ValueError(text, lambda: None))


def logs(_self, _argument):
    log.warning("skipped: %s", caught(), exc_info=caught())


def overstays(_self, _argument):
    document = Document()  # noqa: F841 - it must be freed
    while True:
        time.sleep(0.01)


def sleeps(self, _argument):
    document = Document()  # noqa: F841 - it must be freed
    self.step.sleep("pause", LATER_S)


def fails_in_step(self, _argument):
    self.step.run("convert", convert)


def catches_step(self, _argument):
    with suppress(ValueError):
        self.step.run("convert", convert)


async def async_fails(_self, _argument):
    document = Document()  # noqa: F841 - it must be freed
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(convert))


async def async_overstays(_self, _argument):
    document = Document()  # noqa: F841 - it must be freed
    await asyncio.sleep(LATER_S)


async def async_sleeps(self, _argument):
    document = Document()  # noqa: F841 - it must be freed
    await self.step.sleep("pause", LATER_S)


async def async_fails_in_step(self, _argument):
    await self.step.run("convert", convert)


async def async_finishes_steps(self, _argument):
    await asyncio.gather(self.step.run("first", int), self.step.run("second", int))


def has_large_error(_self, _argument):
    raise DamagedError(Document())


def marks_failed(_self, calls):
    document = Document()  # noqa: F841 - it must be freed
    for call in calls:
        call.fail(caught())


def marks_retried(_self, calls):
    document = Document()  # noqa: F841 - it must be freed
    for call in calls:
        call.retry(exc=caught(), countdown=LATER_S)


BATCH = {"batch": Batch(size=2, wait=0.1)}
AUTORETRY = {"autoretry_for": (ValueError,), "default_retry_delay": LATER_S}
PLAIN = [
    *(fails, returns, retries, postpones, ignores, rejects, chains, cannot_be_pickled, logs),
    *(sleeps, fails_in_step, catches_step, async_sleeps, async_fails_in_step),
    *(async_finishes_steps, has_large_error),
]
TASKS = {
    **{function.__name__: (function, {}) for function in PLAIN},
    "autoretries": (fails, AUTORETRY),
    "retries_large_error": (has_large_error, AUTORETRY | {"autoretry_for": (DamagedError,)}),
    # When Celery stores an exception with other arguments than JSON, it makes a cycle that has the task's arguments.
    "groups": (groups, {"ignore_result": True}),
    "async_fails": (async_fails, {"ignore_result": True}),
    "transactional": (fails, {"transactional": True}),
    "before_start": (returns, {"before_start": lambda *_: convert()}),
    "on_failure": (fails, {"on_failure": lambda *_: convert()}),
    "overstays": (overstays, {"soft_time_limit": 0.2}),
    "async_overstays": (async_overstays, {"soft_time_limit": 0.2}),
    "batch_returns": (returns, BATCH),
    "batch_fails": (fails, BATCH),
    "batch_autoretries": (fails, BATCH | AUTORETRY),
    "batch_transactional": (fails, BATCH | {"transactional": True}),
    "marks_failed": (marks_failed, BATCH),
    "marks_retried": (marks_retried, BATCH),
}
BOTS = {
    "bot": (lambda _run: convert(), {}),
    "transactional-bot": (lambda _run: convert(), {"transactional": True}),
    "async-bot": (lambda run: async_fails(run, None), {}),
    "batch-bot": (lambda _calls: convert(), BATCH),
    "marks-failed-bot": (lambda calls: marks_failed(None, calls), BATCH),
    "marks-retried-bot": (lambda calls: marks_retried(None, calls), BATCH),
}


def kept(_self):
    """Return how many documents and arguments this process has."""
    objects = gc.get_objects()
    arguments = [one for one in objects if type(one) is list and one and type(one[0]) is str and one[0] == ARGUMENT]
    return {"documents": sum(type(one) is Document for one in objects), "arguments": len(arguments)}


def register(app):
    for name, (function, options) in TASKS.items():
        app.task(function, name=f"heavy.{name}", bind=True, shared=False, **options)
    app.task(fails, bind=True, name="heavy.subscriber", on=Match(types=["subscriber"]), shared=False)
    app.task(kept, name="heavy.kept", bind=True, shared=False)


def set_up_worker(app):
    """Turn off the garbage collector, which would hide a reference cycle, and note what a tracker sees."""
    register(app)
    for name, (function, options) in BOTS.items():
        bot(name, backoff=LATER_S, **options)(function)
    signals.task_failure.connect(note_locals)
    gc.disable()


def note_locals(sender, traceback, **_):
    if isinstance(traceback, TracebackType):  # After Reject, it is a string.
        note(sender, [name for frame, _line in walk_tb(traceback) for name in frame.f_locals if name == "document"])
