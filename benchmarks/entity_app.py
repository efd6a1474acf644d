"""`everyday_app` with an entity that counts its signals and restarts itself, and a sender with further modes.

- `ask KEY` asks that entity for its count.
- `signals KEY N` sends it N signals. It asks after each batch, so that the inbox has room.
- `batched KEY N` does the same, with each batch inside `outbox.batch()`.
- `asks KEY N` has N asks open at once, to ten entities.
"""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import Any

from benchmarks.everyday_app import Job, app, main, record, send_jobs
from outbox_core import DurableTask

RESTART_AFTER = 200
_BATCH = 250
_ENTITIES = 10


@app.task(  # type: ignore[untyped-decorator]
    name="entity.counter",
    base=DurableTask,
    bind=True,
    shared=False,
    unique_key=lambda key, _count=0: key,
    unique_until="finished",
)
def counter(self: Any, key: str, count: int = 0) -> None:  # noqa: ANN401 - Celery has no types
    for _ in range(RESTART_AFTER):
        signal = self.step.receive("next", ["add", "count"], timeout="1h", close=True)
        if signal is None:
            return
        if signal.name == "add":
            count += signal.value
        else:
            self.step.reply(signal, count)
    raise self.replace(self.s(key, count))


def _send_signals(key: str, total: int, *, is_batched: bool) -> None:
    expected = app.outbox.ask(counter.s(key), "count")
    for sent in range(0, total, _BATCH):
        size = min(_BATCH, total - sent)
        with app.outbox.batch() if is_batched else nullcontext():
            for _ in range(size):
                app.outbox.signal(counter.s(key), "add", 1)
        expected += size
        if app.outbox.ask(counter.s(key), "count") != expected:
            raise RuntimeError("the entity has lost or repeated a signal")


async def _ask_at_once(key: str, count: int) -> None:
    entities = [counter.s(f"{key}-{number % _ENTITIES}") for number in range(count)]
    await asyncio.gather(*(app.outbox.aask(entity, "count", timeout=170) for entity in entities))


def _send(system: str, mode: str, jobs: list[Job]) -> None:
    match mode.split():
        case ["ask", key]:
            app.outbox.ask(counter.s(key), "count")
        case ["signals" | "batched" as way, key, total]:
            _send_signals(key, int(total), is_batched=way == "batched")
        case ["asks", key, count]:
            asyncio.run(_ask_at_once(key, int(count)))
        case _:
            send_jobs(system, mode, jobs)
            return
    record("finished", jobs[0].number)


if __name__ == "__main__":
    main(_send)
