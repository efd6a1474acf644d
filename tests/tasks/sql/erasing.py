"""Tasks that pass a marker through every feature, and helpers that erase it."""

from types import SimpleNamespace

from celery import chord, group
from click.testing import CliRunner

from outbox_core import Batch, Match
from outbox_core.cli import outbox as commands
from outbox_core.engine.run.running import acting_for
from outbox_core.engine.telemetry.meters import Alarm, Target, TargetKind
from outbox_core.observers.consumers import Start
from outbox_core.tasks.periodic.firing import Entries, Firing
from tests.tasks.sql.personal_data import holding

WHO = {"by": "ada", "why": "test"}
YES = ("--why", "test", "--yes")


class Site:
    def __init__(self, app, admin):
        self.app, self.outbox, self.admin = app, app.outbox, admin
        app.backend_cls = "outbox"

        def echo(self, *values):
            self.update_state(state="PROGRESS", meta=str(values)[:99])
            return values

        def fail(_self, text):
            raise ValueError(text)

        def flow(self, text):
            return self.step.call("call", app.tasks["echo"].s(text)), self.step.wait_for("go")

        def batched(_calls):
            pass

        options = {
            "echo": {},
            "limited": {"concurrency": 5},
            "own_limit": {"rate_limit": "100/s", "per_tenant": True},
            "unique": {"unique_key": str},
            "ordered": {"ordering_key": str},
            "subscribed": {"on": Match(types=["placed"])},
        }
        self.tasks = {name: app.task(name=name, bind=True, shared=False, **own)(echo) for name, own in options.items()}
        self.tasks |= {one.__name__: app.task(name=one.__name__, bind=True, shared=False)(one) for one in (fail, flow)}
        self.tasks["batched"] = app.task(name="batched", batch=Batch(wait=0), shared=False)(batched)
        self.outbox.declare_subscriptions()

    def call_tasks(self, tenant, marker):
        echo, fail = self.tasks["echo"], self.tasks["fail"]
        with acting_for(tenant):
            results = {name: task.delay(marker) for name, task in self.tasks.items()}
            self.outbox.signal(results["flow"].id, "go", marker)
            echo.delay(marker * 30_000)
            (fail.s(marker) | echo.s()).delay()
            group(echo.s(marker), echo.s(marker), app=self.app).delay().save()
            for member in (echo, fail):
                chord([member.s(marker), echo.s(marker * 30_000)], echo.s(marker), app=self.app).delay()
            self.outbox.revoke(echo.apply_async((marker,), countdown=60).id, tenant=tenant)
        self.work(tenant)

    def use_the_rest(self, tenant, marker):
        outbox = self.outbox
        outbox.subscribe(tenant, marker, self.tasks["batched"], types=["placed"], vars={"text": marker})
        outbox.publish("placed", {"text": marker}, tenant=tenant, event_id=marker)
        outbox.revoke(self.tasks["echo"].apply_async(task_id=marker, tenant=tenant).id)
        outbox.schedule_task(marker, self.tasks["echo"].s(marker), every="1d", tenant=tenant)
        outbox.run_schedule(marker, tenant, **WHO)
        Firing(outbox.store, outbox.runtime, Entries()).fire_all()
        boards = outbox.boards(tenant)
        boards.create_board(marker, ["todo"])
        boards.create_card(marker, marker, card_id=marker)
        boards.delete_card(marker)
        outbox.runtime.meters.alarm(Alarm.UNREADABLE_SUBSCRIPTION, tenant, marker)
        outbox.runtime.meters.alarm(Alarm.FAILED_CHECK, marker, "it failed", Target(TargetKind.TASK, marker, tenant))
        self.work(tenant)
        outbox.hold_limit("own_limit", "1h", tenant=tenant, by="ada", why=marker)
        outbox.pause_tenant(tenant, by="ada", why=marker)
        outbox.postgres.tenant(tenant).consumers.register(marker, Start.BEGINNING, "ada")

    def work(self, tenant):
        self.outbox.drain_tenant(tenant)
        for _ in range(12):
            self.outbox.tenant(tenant).effects.unblock()
            for queue in ("", *self.outbox.store.maintenance.due_queues()):
                self.outbox.run_slice(tenant, queue=queue)
        self.outbox.flush_meters()

    def holding(self, text):
        """Return the records that contain a text, by collection or table."""
        return holding(text, self.outbox.store.database, self.admin)

    def cli(self, *words, code=0):
        result = CliRunner().invoke(commands, words, obj=SimpleNamespace(app=self.app), catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result.output


def erase(site, *task_ids, **options):
    return site.outbox.find_tasks(*task_ids).change("erase", **WHO, **options)


def returns(text):
    return text


def ids_in(reasons):
    return {key.rpartition("|")[2] for key in reasons}
