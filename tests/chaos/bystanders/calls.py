"""Make each kind of call or event, directly or in a MongoDB transaction, and record what was asked for."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import count

from celery import chord
from pymongo import WriteConcern
from pymongo.errors import PyMongoError

from outbox_core import ContentionError, OutboxError
from tests.oracle.bystander_checks import UNCOMMITTED, UNKNOWN, Call

DEBOUNCE_S = 1
SCHEDULE_S = 2
SIGNAL = "approved"

_RETRY_FOR_S = 10
_RETRY_PAUSE_S = 0.05


@dataclass(frozen=True)
class Request:
    """`send` takes the keywords `tenant` and `session`. `calls` are the runs that it asks for."""

    send: Callable
    calls: list


class Caller:
    """Builds and sends the requests of one tenant. They are bystanders unless they belong to a `fault`.

    `name` makes its labels unique. Callers with the same `key` use the same ordering keys, unique keys and ids.
    """

    def __init__(self, environment, name, tenant, fault="", key=""):
        self.tenant = tenant
        self.key = (key or name).replace(" ", "-")
        self._environment = environment
        self._name = name
        self._fault = fault
        self._prefix = "faulty" if fault else "healthy"
        self._tasks = environment.tasks.faulty if fault else environment.tasks.healthy
        self._numbers = count()

    def call(self, kind, **fields):
        """Return a call with a new label."""
        return Call(label=f"{self._name} {kind} {next(self._numbers)}", fault=self._fault, **fields)

    def _shared_call(self, kind, **fields):
        """Return a call whose label is the same for all callers with this key."""
        return Call(label=f"{self.key} {kind}", fault=self._fault, **fields)

    # Requests

    def plain(self):
        call = self.call("plain")
        return Request(self._tasks["plain"].si(call.label).apply_async, [call])

    def chosen_id(self):
        call = self._shared_call("chosen id")
        signature = self._tasks["plain"].si(call.label).set(task_id=f"{self.key}-chosen")
        return Request(signature.apply_async, [call])

    def ordered(self):
        signature, call = self._keyed("ordered")
        return Request(signature.apply_async, [call])

    def unique(self, countdown=None):
        signature, call = self._keyed("unique")
        return Request(partial(signature.apply_async, countdown=countdown), [call])

    def ordered_unique(self, countdown=None):
        signature, call = self._keyed("ordered_unique")
        return Request(partial(signature.apply_async, countdown=countdown), [call])

    def debounced(self):
        signature, call = self._keyed("debounced")
        return Request(signature.apply_async, [replace(call, waits_s=DEBOUNCE_S)])

    def _keyed(self, kind):
        key = f"{self.key}-{kind}"
        call = self.call(kind, ordering_key=key) if kind == "ordered" else self._shared_call(kind, is_merged=True)
        return self._tasks[kind].si(call.label, key), call

    def chain(self, next_kind="ordered"):
        """The second task has one of this caller's keys."""
        first = self.call("chain")
        signature, second = self._keyed(next_kind)
        chain = self._tasks["plain"].si(first.label) | signature
        return Request(chain.apply_async, [first, replace(second, after=first.label)])

    def chord(self):
        plain = self._tasks["plain"]
        members = [self.call("chord member"), self.call("chord member")]
        body = self.call("chord body", after=members[-1].label)
        signature = chord([plain.si(member.label) for member in members], plain.si(body.label))
        return Request(signature.apply_async, [*members, body])

    def publish(self, event_type=""):
        subject = f"{self.key}-subject"
        call = self.call("event", ordering_key=subject, event_tenant=self.tenant)
        event_type = event_type or f"{self._prefix}.happened"
        send = partial(self._environment.outbox.publish, event_type, {"label": call.label}, subject=subject)
        return Request(send, [call])

    def append(self):
        call = self.call("appended event")
        fields = {"type": f"{self._prefix}.happened", "data": {"label": call.label}, "subject": self.key}
        return Request(partial(self._environment.outbox.append, **fields), [call])

    def approval(self, countdown):
        """Start the task that `signal` wakes."""
        label = self._shared_call("signal").label
        signature = self._environment.tasks.approval.si(label).set(task_id=f"{self.key}-approval")
        return Request(partial(signature.apply_async, countdown=countdown), [])

    def signal(self):
        send = partial(self._environment.outbox.signal, f"{self.key}-approval", SIGNAL)
        return Request(send, [self._shared_call("signal")])

    def other_signal(self):
        """The task does not wait for this signal."""
        return Request(partial(self._environment.outbox.signal, f"{self.key}-approval", "comment"), [])

    def schedule(self):
        signature = self._tasks["plain"].si(self._shared_call("schedule").label)
        return Request(partial(self._environment.outbox.schedule_task, self.key, signature, every=SCHEDULE_S), [])

    def next_occurrence(self):
        """Send nothing, and expect the schedule to run once more."""
        return Request(lambda **_options: None, [self._shared_call("schedule", is_merged=True, waits_s=SCHEDULE_S)])

    def unschedule(self):
        return Request(partial(self._environment.outbox.unschedule_task, self.key), [])

    # Sending

    def send(self, request):
        """Send a request without a transaction, and return the sender's result, or None after an error."""
        return self._recorded(request, partial(request.send, tenant=self.tenant))

    def commit(self, request):
        """Send a request in a transaction of its own."""

        def transact():
            with self.begin(request) as session:
                session.commit_transaction()

        self._recorded(request, transact)

    def begin(self, request):
        """Send a request in a new transaction, and return its session. Repeats it after a conflict."""
        environment = self._environment
        deadline = environment.now() + _RETRY_FOR_S
        while True:
            session = environment.database.client.start_session()
            session.start_transaction(write_concern=WriteConcern("majority"))
            try:
                request.send(tenant=self.tenant, session=session)
            except (OutboxError, PyMongoError) as error:
                session.end_session()
                if not _is_conflict(error) or environment.now() > deadline:
                    raise
                environment.sleep(_RETRY_PAUSE_S)
            else:
                return session

    def send_from_task(self, request):
        """Send a request from a transactional task, which commits it when it ends."""
        self.record(request, sent_at=self._environment.now())
        request.send(tenant=self.tenant)

    def record(self, request, **fields):
        for call in request.calls:
            self._environment.record(replace(call, **fields))

    def record_uncommitted(self, request, sent_at):
        self.record(request, sent_at=sent_at, state=UNCOMMITTED)

    def _recorded(self, request, send):
        now = self._environment.now
        sent_at = now()
        try:
            result = send()
        except (OutboxError, PyMongoError) as error:
            self.record(request, sent_at=sent_at, returned_at=now(), state=UNKNOWN, error=type(error).__name__)
            return None
        self.record(request, sent_at=sent_at, returned_at=now())
        return result


def _is_conflict(error):
    has_label = isinstance(error, PyMongoError) and error.has_error_label("TransientTransactionError")
    return has_label or isinstance(error, ContentionError)
