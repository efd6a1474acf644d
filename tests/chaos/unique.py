"""The debounced and unique calls of a chaos run on `install(app)`: make them throughout, and judge their runs."""

import json
import random
import threading
import time
from collections import defaultdict
from functools import partial
from itertools import count
from uuid import uuid4

from pymongo import ReturnDocument
from pymongo.errors import PyMongoError

from outbox_core.errors import TransientError
from tests.chaos.journal import write_line
from tests.chaos.tasks import TENANT

_DOCUMENTS = "chaos_documents"
_JOURNAL = "unique"
_SENDERS = 2
_KEYS = 3
_ABORT_EVERY = 4
_PACE_S = 0.4
_DOCUMENTS_CHANGE_S = 5
"""Senders move on to new documents, so that last versions are also committed during faults."""


def note_run(task, what, value):
    """Record that a run of `reindex` or `refresh` started."""
    write_line(_JOURNAL, task, what, value)


def debounce_violations(committed, started):
    """Compare each document's committed (version, token) pairs with those that its runs started with.

    The next transaction reuses an aborted one's version, so a token identifies the transaction.
    """
    for document, updates in sorted(committed.items()):
        last = max(updates)
        if last not in started.get(document, ()):
            yield f"{document}: a run never started with its last committed version, {last[0]}"
    for document, updates in sorted(started.items()):
        for version, token in sorted(updates - committed.get(document, set())):
            yield f"{document}: a run had version {version} from the aborted transaction {token}"


def unique_violations(acknowledged, started):
    """Compare the (key, result id) pairs of acknowledged calls with the (key, task id) pairs of runs."""
    for key, task_id in sorted(acknowledged - started):
        yield f"{key}: an acknowledged call returned the task {task_id}, which never ran with that key"


def merge_violations(kind, results):
    if not any(result.duplicate for result in results):
        yield f"none of {len(results)} {kind} calls was merged"


class _AbortError(Exception):
    """Aborts a transaction on purpose."""


class UniqueCalls:
    """Repeats no call. The documents record which transactions committed, including after an unclear commit."""

    def __init__(self, app, database, folder):
        self._app = app
        self._database = database
        self._journal = folder / _JOURNAL
        self._debounced = []
        self._unique = []
        self._aborted = []
        self._errors = []
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=self._send, args=(call, sender), daemon=True)
            for call in (self._update, self._refresh)
            for sender in range(_SENDERS)
        ]
        database.create_collection(_DOCUMENTS)

    def start(self):
        for thread in self._threads:
            thread.start()

    def stop(self):
        self._stop.set()
        for thread in self._threads:
            thread.join(60)
            if thread.is_alive():
                self._errors.append("a debounced or unique call is unanswered 60 s after all was healed")

    def _send(self, call, sender):
        keys = random.Random(sender)  # noqa: S311 - no secret
        for number in count(1):
            if self._stop.wait(_PACE_S):
                return
            try:
                call(keys.randrange(_KEYS), number)
            except TransientError:
                continue
            except Exception as error:  # noqa: BLE001 - it is reported as a finding
                self._errors.append(f"a debounced or unique call raised {error!r}")

    def _update(self, key, number):
        document = f"document-{int(time.monotonic() // _DOCUMENTS_CHANGE_S)}-{key}"
        body = partial(self._increment, document, abort=number % _ABORT_EVERY == 0)
        try:
            self._debounced.append(self._app.outbox.run_in_transaction(TENANT, body))
        except _AbortError:
            self._aborted.append(document)

    def _increment(self, document, transaction, *, abort):
        token = uuid4().hex
        try:
            updated = transaction.database[_DOCUMENTS].find_one_and_update(
                {"_id": document},
                {"$inc": {"version": 1}, "$push": {"tokens": token}},
                upsert=True,
                return_document=ReturnDocument.AFTER,
                session=transaction.session,
            )
        except PyMongoError as error:  # Only the sender's own write may raise a driver error.
            raise TransientError(str(error)) from error
        result = self._app.tasks["reindex"].delay(document, updated["version"], token)
        if abort:
            raise _AbortError
        return result

    def _refresh(self, key, number):
        name = f"key-{key}"
        countdown = number % 2  # Some calls find a waiting task, and others race with its claim.
        self._unique.append((name, self._app.tasks["refresh"].apply_async((name,), countdown=countdown)))

    def judge(self, found, _lines):
        reindexed = defaultdict(set)
        refreshed = set()
        for line in self._journal.read_text("utf-8").splitlines() if self._journal.exists() else ():
            task, what, value, *_ = json.loads(line)
            if task == "reindex":
                reindexed[what].add(tuple(value))
            else:
                refreshed.add((what, value))
        committed = {one["_id"]: set(enumerate(one["tokens"], 1)) for one in self._database[_DOCUMENTS].find()}
        found.violations += self._errors
        found.violations += debounce_violations(committed, reindexed)
        found.violations += unique_violations({(key, result.id) for key, result in self._unique}, refreshed)
        for kind, results in (("debounced", self._debounced), ("unique", [result for _, result in self._unique])):
            found.violations += merge_violations(kind, results)
            found.figures[f"tasks {kind}, calls"] = len(results)
            found.figures[f"tasks {kind}, calls merged"] = sum(result.duplicate for result in results)
        if not self._aborted:
            found.violations.append("no debounced call was aborted")
        found.figures["tasks debounced, calls aborted"] = len(self._aborted)
        found.figures["tasks debounced, documents"] = len(committed)
