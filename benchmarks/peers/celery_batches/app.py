"""A no-op task of celery-batches. As a program, it sends numbered calls and prints the time at which it began."""

import os
import sys
import time

from celery import Celery
from celery_batches import Batches

from benchmarks.ledger import count

app = Celery("batches", broker=os.environ["BENCH_BROKER_URL"])
app.conf.update(task_acks_late=True, task_ignore_result=True, worker_prefetch_multiplier=0)


@app.task(name="batch", base=Batches, flush_every=500, flush_interval=0.1)
def batch(requests: list) -> None:
    for request in requests:
        count(request.args[0])


def send(numbers: range) -> float:
    began = time.time()
    with app.producer_or_acquire() as producer:
        for number in numbers:
            batch.apply_async((number,), producer=producer)
    return began


if __name__ == "__main__":
    first = int(sys.argv[2])
    print(send(range(first, first + int(sys.argv[3]))))
