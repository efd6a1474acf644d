"""A sender that opens one MongoDB transaction for each kind of call or event, and keeps them all open."""

from dataclasses import dataclass
from functools import partial

from tests.chaos.bystanders.calls import Caller, Request
from tests.chaos.bystanders.trickle import FAULTY_TENANT
from tests.oracle.bystander_checks import Start

APPENDING_TENANT = "ledger"
"""An open `append` holds up the events of its tenant by design, so no bystander has this one."""

_DUE_IN_S = 4
"""The waiting tasks become due while the transactions are open."""


@dataclass(frozen=True, kw_only=True)
class Sender:
    """`name` is also its key. After `holds_s` it commits, or else aborts as a request does at its time limit."""

    name: str
    fault: str
    requests: str
    """A key of REQUESTS."""
    holds_s: float
    commits: bool


def hold_transactions(environment, sender):
    """Record a start under the sender's name when all transactions are open."""
    opened = []
    for caller, request in REQUESTS[sender.requests](environment, sender):
        sent_at = environment.now()
        session = caller.begin(request)
        caller.record_uncommitted(request, sent_at)
        opened.append((caller, request, session, sent_at))
    environment.record(Start(sender.name, "", environment.now()))
    environment.sleep(sender.holds_s)
    for caller, request, session, sent_at in opened:
        if sender.commits:
            session.commit_transaction()
            caller.record(request, sent_at=sent_at, returned_at=environment.now())
        else:
            session.abort_transaction()
        session.end_session()


def _one_call(environment, sender):
    caller = Caller(environment, sender.name, FAULTY_TENANT, sender.fault)
    yield caller, caller.plain()


def _every_kind(environment, sender):
    """The unique call, the signal and the schedule each have an existing document that they could lock."""
    caller = Caller(environment, sender.name, FAULTY_TENANT, sender.fault)
    for build in (caller.plain, caller.chosen_id, caller.ordered, caller.debounced, caller.chain, caller.chord):
        yield caller, build()
    yield caller, caller.publish()
    caller.send(caller.unique(_DUE_IN_S))
    yield caller, caller.unique()
    caller.send(caller.approval(_DUE_IN_S))
    yield caller, caller.signal()
    caller.send(caller.schedule())
    yield caller, caller.schedule()
    appender = Caller(environment, sender.name, APPENDING_TENANT, sender.fault)
    yield appender, appender.append()


def _locks_of_release_0_4(environment, sender):
    """Write the documents that a keyed call of release 0.4.0 writes: those of its keys, and the waiting task."""
    caller = Caller(environment, sender.name, FAULTY_TENANT, sender.fault)
    for build in (caller.ordered, partial(caller.unique, _DUE_IN_S), partial(caller.ordered_unique, _DUE_IN_S)):
        result = caller.send(build())
        yield caller, Request(partial(_lock, environment.database, result.id), [])


def _lock(database, task_id, *, tenant, session):
    task = database["trigger_effects"].find_one({"_id": f"{tenant}|#task|{task_id}"})
    documents = []
    if task.get("ordering_key"):
        documents.append(("ordering_keys", f"{tenant}|{task['ordering_key']}"))
    if task.get("unique_key"):
        documents.append(("unique_keys", f"{tenant}|{task['unique_key']}"))
        documents.append(("trigger_effects", task["_id"]))
    if not documents:
        raise LookupError(f"the task {task_id} has no key to lock")
    for collection, document_id in documents:
        change = {"$set": {"written_by": task_id}}
        if not database[collection].update_one({"_id": document_id}, change, session=session).modified_count:
            raise LookupError(f"{collection} has no document {document_id} to lock")


REQUESTS = {"one call": _one_call, "every kind": _every_kind, "locks of 0.4.0": _locks_of_release_0_4}
