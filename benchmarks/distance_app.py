"""The tasks of the `distance` cases, and the sender that measures them and prints each figure as JSON.

python -m benchmarks.distance_app trips|commands|idle|busy [NAME ...]
"""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
from contextlib import nullcontext
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

from celery import Celery, chain, chord
from pymongo import MongoClient, monitoring

from benchmarks.ledger import FOLDER
from benchmarks.measuring import NOT_OURS
from outbox_core import Batch, Match, bot, install

if TYPE_CHECKING:
    from collections.abc import Callable

IS_PLAIN = "BENCH_PLAIN" in os.environ
JOB_S = 0.5
JOBS = 384
TENANTS = 96

_LOG = Path(os.environ[FOLDER], "runs")
_COMMAND_LOG = _LOG.with_name("commands")
_BROKER = os.environ["OUTBOX_BROKER_URL"]
_LONG_IDLE_S = 15
_keys = count()


class _CommandLog(monitoring.CommandListener):
    """Records when each command is sent, except the reads of change streams."""

    def started(self, event: monitoring.CommandStartedEvent) -> None:
        if event.command_name != "getMore" and event.command_name not in NOT_OURS:
            with _COMMAND_LOG.open("a") as log:
                log.write(f"{time.time()}\n")

    def succeeded(self, event: monitoring.CommandSucceededEvent) -> None:
        """Record nothing."""

    def failed(self, event: monitoring.CommandFailedEvent) -> None:
        """Record nothing."""


if "BENCH_LOG_COMMANDS" in os.environ:
    monitoring.register(_CommandLog())

app = Celery("distance", broker=_BROKER, backend=_BROKER if IS_PLAIN else "outbox", task_acks_late=IS_PLAIN)
if not IS_PLAIN:
    install(app, durable=["distance.*"])


def work(seconds: float = 0.0) -> None:
    """Record the beginning and the end of a run."""
    began = time.time()
    time.sleep(seconds)
    with _LOG.open("a") as log:
        log.write(f"{began} {time.time()}\n")


def _calling(self: Any, seconds: float, calls: int) -> None:  # noqa: ANN401 - Celery has no types
    for _ in range(calls):
        self.step.call("child", plain.si(seconds))


def _batched(_calls: object) -> None:
    work(JOB_S)


def _subscribed(event: dict[str, Any]) -> None:
    work(**event["data"])


def _task(name: str, function: Callable[..., None] = work, **options: Any) -> Any:  # noqa: ANN401 - Celery has no types
    return app.task(function, name=f"distance.{name}", **options)


plain = _task("plain")
narrow = _task("narrow", concurrency=16)
rated = _task("rated", rate_limit="1000/s")
per_tenant = _task("per_tenant", concurrency=2, per_tenant=True)
ordered = _task("ordered", ordering_key=lambda *_: "account")
unique = _task("unique", unique_key=lambda: next(_keys))
batched = _task("batched", _batched, batch=Batch(size=1))
calling = _task("calling", _calling, bind=True)
subscribed = _task("subscribed", _subscribed, on=Match(types=("for-task",)))
bot("distance")(lambda run: work(**run.event.data))


def _runs(send: Callable[[int], object], calls: int, runs: int) -> list[list[float]]:
    _LOG.write_text("")
    with nullcontext() if IS_PLAIN or calls == 1 else app.outbox.batch():
        for number in range(calls):
            send(number)
    deadline = time.monotonic() + 120
    while (text := _LOG.read_text()).count("\n") < runs:
        if time.monotonic() > deadline:
            raise TimeoutError("some jobs have not run")
        time.sleep(0.1)
    return sorted(list(map(float, line.split())) for line in text.splitlines())


def _to_start_s(send: Callable[[int], object]) -> float:
    delays = []
    for _ in range(5):
        time.sleep(0.8)
        sent_at = time.time()
        delays.append(_runs(send, 1, 1)[0][0] - sent_at)
    return statistics.median(delays)


def _idle_to_start_s() -> float:
    time.sleep(_LONG_IDLE_S)
    return _to_start_s(lambda _: plain.delay())


def _from_transaction_s(send: Callable[[], object], *, since_commit: bool) -> float:
    """Measure from the call, or from the return of the commit. The transaction has written before the call."""
    delays = []
    times: list[float] = []

    def request(_number: int) -> None:
        with client.start_session() as session, session.start_transaction(), app.outbox.using(session):
            client["shop"]["orders"].insert_one({}, session=session)
            times.append(time.time())
            send()
        times.append(time.time())

    with MongoClient[dict[str, Any]](os.environ["OUTBOX_MONGO_URL"]) as client:
        for _ in range(5):
            time.sleep(0.8)
            started_at = _runs(request, 1, 1)[0][0]
            called_at, committed_at = times[-2:]
            delays.append(started_at - (committed_at if since_commit else called_at))
    return statistics.median(delays)


def _gaps_s(send: Callable[[int], object], calls: int, runs: int) -> list[float]:
    return [later[0] - earlier[1] for earlier, later in pairwise(_runs(send, calls, runs))]


def _commands_per_step_call(intervals: int = 20) -> float:
    starts = [began for began, _ in _runs(lambda _: calling.delay(0, intervals + 1), 1, intervals + 1)]
    sent = [float(line) for line in _COMMAND_LOG.read_text().splitlines()]
    return statistics.median(sum(earlier <= at < later for at in sent) for earlier, later in pairwise(starts))


def _share(send: Callable[[int], object], runs_each: int = 1, capacity: int = 32) -> float:
    """Leave out the first and the last round, in which the worker cannot be full."""
    runs = JOBS * capacity // 32
    starts = [began for began, _ in _runs(send, runs // runs_each, runs)]
    return JOB_S * (runs - 2 * capacity) / capacity / (starts[-capacity] - starts[capacity])


def _tenant(number: int) -> dict[str, str]:
    return {} if IS_PLAIN else {"tenant": f"tenant-{number % TENANTS}"}


def _of_tenants(task: Any, *args: object) -> Callable[[int], object]:  # noqa: ANN401 - Celery has no types
    return lambda number: task.apply_async((JOB_S, *args), **_tenant(number))


def _jobs(number: int, seconds: float = JOB_S) -> list[Any]:
    return [plain.si(seconds) for _ in range(number)]


def _to_body_s() -> float:
    return statistics.median(_gaps_s(lambda _: chord(_jobs(2, 0), plain.si()).delay(), 1, 3)[-1] for _ in range(3))


_IN_TRANSACTIONS: dict[str, Callable[[], object]] = {
    "an ordering key": ordered.delay,
    "a unique key": unique.delay,
    "an event for a bot": lambda: app.outbox.publish("for-bot", {}),
}

MEASURES: dict[str, dict[str, Callable[[], float]]] = {
    "trips": {
        "Call to start": lambda: _to_start_s(lambda _: plain.delay()),
        "The same with an ordering key": lambda: _to_start_s(lambda _: ordered.delay()),
        "The same with a unique key": lambda: _to_start_s(lambda _: unique.delay()),
        "Next task of a chain": lambda: statistics.median(_gaps_s(lambda _: chain(_jobs(8, 0)).delay(), 1, 8)),
        "Next task of a key": lambda: statistics.median(_gaps_s(lambda _: ordered.delay(), 8, 8)),
        "Last member to a chord's body": _to_body_s,
        "One step.call to the next": lambda: statistics.median(_gaps_s(lambda _: calling.delay(0, 5), 1, 5)),
        "Event to a bot": lambda: _to_start_s(lambda _: app.outbox.publish("for-bot", {})),
        "Event to a subscribed task": lambda: _to_start_s(lambda _: app.outbox.publish("for-task", {})),
        **{
            f"In a transaction, {origin} to start: {kind}": partial(
                _from_transaction_s, send, since_commit=origin == "commit"
            )
            for origin in ("call", "commit")
            for kind, send in _IN_TRANSACTIONS.items()
        },
    },
    "commands": {"One step.call to the next": _commands_per_step_call},
    "idle": {"Call to start": _idle_to_start_s},
    "busy": {
        "Tasks": lambda: _share(lambda _: plain.delay(JOB_S)),
        "Chains of 96 tenants": lambda: _share(lambda n: chain(_jobs(4)).apply_async(**_tenant(n)), 4),
        "Chords of 96 tenants": lambda: _share(lambda n: chord(_jobs(3), plain.si(JOB_S)).apply_async(**_tenant(n)), 4),
        "Ordering keys of 96 tenants": lambda: _share(_of_tenants(ordered)),
        "step.call of 96 tenants": lambda: _share(_of_tenants(calling, 4), 4),
        "Events of 96 new tenants": lambda: _share(
            lambda n: app.outbox.publish("for-task", {"seconds": JOB_S}, **_tenant(n))
        ),
        "Batches of 96 tenants": lambda: _share(_of_tenants(batched)),
        "A limit for each of 96 tenants": lambda: _share(_of_tenants(per_tenant)),
        "One rate for 96 tenants, not reached": lambda: _share(_of_tenants(rated)),
        "concurrency=16": lambda: _share(lambda _: narrow.delay(JOB_S), capacity=16),
    },
}
_IN_CELERY = ("Call to start", "Next task of a chain", "Last member", "Tasks", "Chains", "Chords")


def main(kind: str, *prefixes: str) -> None:
    if not IS_PLAIN:
        app.outbox.subscribe("default", "distance", "distance", types=["for-bot"])
    _runs(lambda _: plain.delay(0.1), 32, 32)
    for name, measure in MEASURES[kind].items():
        if name.startswith(prefixes or "") and (not IS_PLAIN or name.startswith(_IN_CELERY)):
            time.sleep(1.5)
            print(json.dumps({name: measure()}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
