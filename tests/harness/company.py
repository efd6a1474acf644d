"""Make each step share its write, although a test runs one call at a time."""

from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

from outbox_core.engine.mongo import shared_writes

_NO_CHANGE = {"$unset": {"company": ""}}


class _WithCompanion(list):
    """A group's updates. The companion of every third step is stale, so that the step must repeat its write."""

    def append(self, update):
        query, change = update
        position = next(int(name.partition(".")[2]) for name in change["$set"] if name.startswith("steps."))
        own = {"_id": query["_id"], "tenant_id": query["tenant_id"]}
        self += [({**own, "claim_id": "stale"} if position % 3 == 1 else own, _NO_CHANGE), update]


@contextmanager
def steps_in_company():
    def group(original, collection):
        return original(collection, updates=_WithCompanion())

    with patch.object(shared_writes, "_Group", partial(group, shared_writes._Group)):
        yield
