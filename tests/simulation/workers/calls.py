"""Every kind of call in each simulated service, and a watch for calls that start late."""

from itertools import count
from typing import NamedTuple

from celery import chord

from outbox_core import Batch
from tests.simulation.workers.threads import Process

COMMON = "tasks.common"
"""The name of a task that every service has, with code of its own."""

KINDS = (
    *("plain", "by name", "delayed", "retried", "limited", "ordered", "unique"),
    *("batch", "chain", "chord", "step", "added"),
)
LATE_S = 2.0
_CHECK_S = 0.25


class Call(NamedTuple):
    service: str
    kind: str
    number: int


class Calls:
    """Each call has its `Call` as an argument, and notes the worker that runs it."""

    def __init__(self, site):
        self._site = site
        self._numbers = count()
        self._waiting_since = {}
        self.sent = []
        self.runs = []
        self.late = {}
        site.simulation.scheduler.spawn(Process("watch"), self._watch)

    def define(self, release):
        service = release.service

        def note(call):
            self.runs.append((Call(*call), release.worker))
            release.scheduler.sleep(0.02)

        def task(name, **options):
            return release.app.task(name=name, shared=False, **options)

        @task(COMMON, bind=True)
        def common(this, *_results, call, is_part=False):
            kind = call[1]
            if is_part:
                note((call[0], "part", call[2]))
                return
            if kind == "retried" and not this.request.retries:
                raise this.retry(countdown=1)
            if kind == "step":
                this.step.sleep("pause", 1)
                this.step.call("child", common.s(call=call, is_part=True))
            note(call)

        def own(call):
            note(call)

        def batch(calls):
            for one in calls:
                note(one.kwargs["call"])

        task(f"{service}.limited", concurrency=2)(own)
        task(f"{service}.unique", unique_key=lambda call: call[2])(own)
        task(f"{service}.batch", batch=Batch(size=3, wait="300ms"))(batch)
        for name in release.added:
            task(name)(own)
        entry = {"task": COMMON, "schedule": 11, "kwargs": {"call": (service, "entry", 0)}}
        release.app.conf.beat_schedule = {f"{service} entry": entry}

    def schedule(self, release):
        signature = release.app.tasks[COMMON].s(call=(release.service, "schedule", 0))
        release.app.outbox.schedule_task(release.service, signature, every=13)

    def send(self, release, kind, tenant):
        """Make a call with a release's code."""
        call = Call(release.service, kind, next(self._numbers))
        tasks = release.app.tasks
        common = tasks[COMMON].s(call=call)
        part = tasks[COMMON].s(call=call, is_part=True)
        match kind:
            case "by name":
                release.sender.send_task(COMMON, kwargs={"call": call}, tenant=tenant, durable=True)
            case "delayed":
                common.apply_async(tenant=tenant, countdown=2)
            case "ordered":
                common.apply_async(tenant=tenant, ordering_key=release.service)
            case "limited" | "unique" | "batch":
                tasks[f"{release.service}.{kind}"].apply_async(kwargs={"call": call}, tenant=tenant)
            case "added":
                tasks[release.added[-1]].apply_async(kwargs={"call": call}, tenant=tenant)
            case "chain":
                (part | common).apply_async(tenant=tenant)
            case "chord":
                chord([part, part.clone()], common, app=release.app).apply_async(tenant=tenant)
            case _:
                common.apply_async(tenant=tenant)
        self.sent.append(call)

    def _watch(self):
        scheduler = self._site.simulation.scheduler
        while True:
            scheduler.sleep(_CHECK_S)
            now = self._site.now
            unfinished = [row for row in self._site.simulation.rows() if row["state"] != "done"]
            startable = [row for row in unfinished if self._could_start(row, unfinished)]
            self._waiting_since = {row["_id"]: self._waiting_since.get(row["_id"], now) for row in startable}
            for row in startable:
                waited_s = now - self._waiting_since[row["_id"]]
                if waited_s > LATE_S:
                    self.late[row["_id"]] = (
                        f"{row['bot_id']} was {waited_s:.1f} s late at {now:.0f} s: {row['message']}"
                    )

    def _could_start(self, row, unfinished):
        """Return whether a call is due, and a free worker of its service has its task."""
        if row["kind"] != "task" or row["state"] != "pending" or row.get("origin"):
            return False
        is_postponed = row.get("error_class") == "Unknown" and not row.get("retries") and not row.get("waits_for")
        if row["not_before"] > self._site.simulation.scheduler.now() and not is_postponed:
            return False
        is_claimed = any(one["state"] == "claimed" and one["bot_id"] == row["bot_id"] for one in unfinished)
        if row["bot_id"].endswith((".limited", ".batch")) and is_claimed:  # A killed worker may have the permits.
            return False
        return any(_is_free_for(worker, row) for worker in self._site.simulation.live_workers())

    def violations(self):
        for call, worker in self.runs:
            if worker.release.service != call.service:
                yield f"{call} has run in another service, on {worker.name}"
        for call in set(self.sent).difference(call for call, _worker in self.runs):
            yield f"{call} has not run"
        yield from self.late.values()


def _is_free_for(worker, row):
    release = worker.release
    is_own = f'"{release.service}"' in row["message"] and row["bot_id"] in release.app.tasks
    return is_own and len(worker.running) < worker.share()
