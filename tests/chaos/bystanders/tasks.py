"""The application's tasks. Each records when it starts and ends, under the label that it is given."""

from contextlib import contextmanager

from celery import current_task, group

from outbox_core import Match
from tests.chaos.bystanders.calls import DEBOUNCE_S, SIGNAL, Caller
from tests.oracle.bystander_checks import End, Start

SECOND_QUEUE = "mail"
FRAGILE_EVENT = "fragile.happened"


class Tasks:
    """Bystanders and faults have tasks of the same kinds, under different names."""

    def __init__(self, app, environment):
        self._app = app
        self._environment = environment
        self.healthy = self._common_tasks("healthy", [FRAGILE_EVENT])
        self.faulty = self._common_tasks("faulty", [])
        self.slow = self._task("healthy.slow", self._slow)
        self.approval = self._task("faulty.approval", self._approval)
        self.download = self._task("faulty.download", self._download)
        self.consume = self._task("faulty.consume", self._consume)
        self.fan_out = self._task("faulty.fan_out", self._fan_out)
        self.close_books = self._task("faulty.close_books", self._close_books, transactional=True)
        self.crash = self._task("faulty.crash", self._crash, on=Match(types=[FRAGILE_EVENT]))

    def _common_tasks(self, prefix, more_events):
        events = Match(types=[f"{prefix}.happened", *more_events])
        options = {
            "plain": {},
            "ordered": {"ordering_key": _key},
            "unique": {"unique_key": _key},
            "debounced": {"unique_key": _key, "debounce": DEBOUNCE_S, "debounce_max": 2 * DEBOUNCE_S},
            "ordered_unique": {"ordering_key": _key, "unique_key": _key},
        }
        tasks = {kind: self._task(f"{prefix}.{kind}", self._work, **given) for kind, given in options.items()}
        tasks["subscriber"] = self._task(f"{prefix}.subscriber", self._receive, on=events, ordering_key=_subject)
        return tasks

    def _task(self, name, method, **options):
        def body(*args):
            return method(*args)

        return self._app.task(body, name=name, shared=False, lazy=False, **options)

    @contextmanager
    def _recorded(self, label):
        environment = self._environment
        task_id = current_task.request.id
        environment.record(Start(label, task_id, environment.now()))
        yield
        environment.record(End(label, task_id, environment.now()))

    def _work(self, label, _key=""):
        with self._recorded(label):
            self._environment.sleep(0.001)

    def _receive(self, event):
        self._work(event["data"]["label"])

    def _slow(self, label, seconds):
        """Run for longer than a lease, so that a missed renewal causes a second start."""
        environment = self._environment
        ends_at = environment.now() + seconds
        with self._recorded(label):
            while environment.now() < ends_at and not environment.is_ending():
                environment.sleep(1)

    def _approval(self, label):
        current_task.step.wait_for(SIGNAL)
        self._work(label)

    def _download(self, label, ends_at):
        environment = self._environment
        with self._recorded(label):
            environment.sleep(max(0.0, ends_at - environment.now()))
            return "x" * environment.sizes.result_bytes

    def _consume(self, _data, label):
        self._work(label)

    def _fan_out(self, label, queue):
        plain = self.faulty["plain"]
        members = member_labels(label, self._environment.sizes.fan_out)
        with self._recorded(label):
            group(plain.si(member).set(queue=queue) for member in members).apply_async()

    def _close_books(self, label, fault, seconds):
        environment = self._environment
        caller = Caller(environment, label, current_task.tenant, fault)
        with self._recorded(label):
            for request in (caller.ordered(), caller.unique(), caller.debounced(), caller.publish()):
                caller.send_from_task(request)
            environment.sleep(seconds)

    def _crash(self, event):
        with self._recorded(crash_label(event["subject"])):
            self._environment.crash()


def member_labels(label, count):
    return [f"{label} member {number}" for number in range(count)]


def crash_label(subject):
    return f"crash of {subject}"


def _key(_label, key):
    return key


def _subject(event):
    return event["subject"]
