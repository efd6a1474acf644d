"""A stored call with bare PyMongo and no outbox code: an insert, a change stream and a claim.

`python -m benchmarks.floor_app worker` runs the jobs in the thread that reads the stream.
With any other argument, it is the sender of `everyday_app`.
"""

from __future__ import annotations

import sys
from functools import cache
from typing import TYPE_CHECKING, Any

from pymongo import WriteConcern

from benchmarks.everyday_app import Job, client, main, work

if TYPE_CHECKING:
    from pymongo.collection import Collection

READY = "watching"


@cache
def _calls() -> Collection[dict[str, Any]]:
    return client()["floor"].get_collection("calls", write_concern=WriteConcern("majority", j=True))


def _send(_system: str, _mode: str, jobs: list[Job]) -> None:
    (job,) = jobs
    _calls().insert_one({"_id": job.number, "seconds": job.seconds, "state": "pending"})


def _run_worker() -> None:
    with _calls().watch([{"$match": {"operationType": "insert"}}]) as stream:
        print(READY, flush=True)
        for change in stream:
            call = change["fullDocument"]
            claim = _calls().update_one({"_id": call["_id"], "state": "pending"}, {"$set": {"state": "claimed"}})
            if claim.modified_count:
                work(call["_id"], call["seconds"])


if __name__ == "__main__":
    if sys.argv[1] == "worker":
        _run_worker()
    else:
        main(_send)
