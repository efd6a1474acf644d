"""For operators, the match of a subscribed task is that task."""

from uuid import NAMESPACE_URL, uuid4, uuid5

import pytest

from outbox_core import InvalidInputError, Match
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.telemetry.task_runs import By, Series
from outbox_core.events.subscriptions import Subscription
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.operations.tasks.changes import TaskAction, TaskChanger
from outbox_core.operations.tasks.summary import task_metrics
from outbox_core.operations.upkeep.ticks import unblock_tenants
from outbox_core.tasks.results import OutboxBackend
from outbox_core.tasks.store import matches

pytestmark = pytest.mark.promise("E64")

WHO = {"by": "ada", "why": "test"}
PEOPLE = ["ann", "bob", "cy"]


class Mail:
    """A subscribed task in the queue `mail`, with an event for each of PEOPLE."""

    def __init__(self, app, *, is_declared, is_earlier):
        self.app = app
        self.outbox = app.outbox
        self.is_declared = is_declared
        self.is_earlier = is_earlier
        self.sub_id = "invite" if is_declared else "own"
        self.ran = []

    def match(self, **options):
        if self.is_declared:
            options["on"] = Match(types=["added"])
        self.app.conf.task_routes = {"invite": {"queue": "mail"}}
        self.app.task(name="invite", **options)(lambda event: self.ran.append(event["data"]["name"]))
        if not self.is_declared:
            self.outbox.subscribe("acme", "own", "invite", types=["added"], args_var="event")
        self.outbox.declare_subscriptions()
        for number, name in enumerate(PEOPLE):
            data = {"name": name, "token": "hunter2"}
            self.outbox.publish("added", data, tenant="acme", subject=number, event_id=f"e{number}")
        with pytest.MonkeyPatch.context() as patch:
            if self.is_earlier:
                patch.setattr(Subscription, "calls_task", False)
            self.outbox.drain_tenant("acme")
        return [str(uuid5(NAMESPACE_URL, f"acme|e{number}|{self.sub_id}")) for number in range(len(PEOPLE))]

    def work(self, queue="mail"):
        unblock_tenants(self.outbox.store, self.outbox.runtime)
        while self.outbox.run_slice("acme", queue=queue).claimed:
            pass

    def make_calls(self):
        """Under the pause of a queue, matches make their calls, which then wait."""
        self.outbox.pause_tasks(queue="mail", **WHO)
        self.work()

    def state(self, task_id):
        return OutboxBackend(app=self.app).get_state(task_id)


@pytest.fixture(params=["memory", "mongo"])
def store_kind(request):
    if request.param == "memory":
        request.getfixturevalue("kit")


@pytest.fixture(params=["declared", "of a tenant", "stored by 0.4.0"])
def mail(request, app, store_kind):  # noqa: ARG001 - it redirects the app
    return Mail(app, is_declared=request.param != "of a tenant", is_earlier=request.param == "stored by 0.4.0")


def ids(outbox, **terms):
    return sorted(task.task_id for task in outbox.find_tasks(**terms))


def test_it_is_listed_once_with_the_id_of_its_call(mail):
    expected = sorted(mail.match())
    for terms in ({}, {"name": "invite"}, {"queue": "mail", "state": "waiting"}, {"kind": "all"}, {"kind": "bot"}):
        assert ids(mail.outbox, **terms) == expected
    assert {task.kind for task in mail.outbox.find_tasks(kind="all")} == {"task"}
    assert ids(mail.outbox, kind="bot-only") == []
    mail.work()
    assert ids(mail.outbox, kind="all") == ids(mail.outbox, state="succeeded") == expected


@pytest.mark.long_variants
def test_it_is_shown_and_searched_by_its_events_data(mail, cli):
    ann, *_ = mail.match()
    said = cli("tasks", "show", ann) + cli("tasks", "list") + cli("tasks")
    assert "bot" not in said
    assert "celery worker -Q mail" in said
    for _ in ("as a match", "as a call"):
        shown = 'event={"type": "added", "subject": "0", "data": {"name": "ann", "token": "***"}, "event_id": "e0"'
        assert mail.outbox.task(ann).task.arguments.startswith(shown)
        assert ids(mail.outbox, search="name=ann") == ids(mail.outbox, search=ann) == [ann]
        assert ids(mail.outbox, search="hunter2") == ids(mail.outbox, search=ann, tenant="other") == []
        mail.work()


def test_it_is_counted_and_bots_are_not(mail, cli, monkeypatch):
    cli("subscriptions", "add", "--tenant=acme", "sync", "--bot=crm", "--type=added", "--allow-unknown-bot")
    mail.match()
    assert [(row.key, row.waiting) for row in mail.outbox.task_summary().by_name] == [("invite", 3)]
    assert len(ids(mail.outbox)) == 3
    assert task_metrics(mail.outbox.store.part(MongoMetricsStore)).stored[Series(By.QUEUE, "mail")]["waiting"] == 3

    def counts():
        listed = cli("subscriptions", "list", "--tenant=acme", "--json")["subscriptions"]
        return [(one["waiting"], one["failed"], one["exact"]) for one in listed]

    assert counts() == [(3, 0, True)] * 2
    mail.make_calls()
    mail.app.tasks["invite"].apply_async(({},), tenant="acme")
    assert counts() == [(3, 0, True)] * 2
    monkeypatch.setattr(matches, "MAX_COUNTED", 2)
    assert [exact for _waiting, _failed, exact in counts()] == [False, False]


@pytest.mark.long_variants
@pytest.mark.parametrize("action", ["cancel", "terminate", "revoke"])
def test_it_is_stopped_by_its_id_and_its_key_continues(mail, action):
    ann, bob, _ = mail.match(ordering_key=lambda event: event["type"])
    if action == "revoke":
        assert [one.task_id for one in mail.outbox.revoke(ann)] == [ann]
    else:
        assert mail.outbox.find_tasks(ann).change(action, **WHO).settled == 1
    assert [mail.state(ann), mail.state(bob)] == ["REVOKED", "PENDING"]
    mail.work()
    assert mail.ran == ["bob", "cy"]
    assert ids(mail.outbox, state="cancelled") == [ann]


def test_a_revocation_reaches_a_match_that_a_worker_is_turning_into_a_call(mail):
    def key(event):
        if event["subject"] == "0":
            mail.outbox.revoke(ann)
        return event["subject"]

    ann, *_ = mail.match(unique_key=key)
    mail.work()
    assert sorted(mail.ran) == ["bob", "cy"]
    assert mail.state(ann) == "REVOKED"


def test_a_cancellation_reaches_the_calls_that_were_made_after_its_count(mail):
    ann, *_ = mail.match()
    outbox = mail.outbox
    by_id = outbox.find_tasks(ann)
    listed = StoredEffect(outbox.effect(f"acme|e1|{mail.sub_id}")).with_subscribed({"invite"})
    counted = outbox.find_tasks(name="invite").change("cancel", **WHO, dry_run=True)
    outbox.runtime.clock.sleep(0.02)
    mail.make_calls()
    changer = TaskChanger(outbox.store, outbox.runtime, TaskAction.CANCEL, operator_request("ada", "test", "one"))
    assert by_id.change("cancel", **WHO).settled == 1
    assert changer.change([listed]).settled == 1
    assert outbox.find_tasks(name="invite").change("cancel", **WHO, as_of=counted.until).settled == 1
    assert len(ids(outbox, state="cancelled")) == counted.settled == 3


def test_a_cancellation_without_a_count_reaches_the_calls_that_were_made_after_it_began(mail):
    mail.match()
    mail.outbox.runtime.clock.sleep(0.02)
    began_at = mail.outbox.store.maintenance.now()
    mail.make_calls()
    assert mail.outbox.find_tasks(name="invite").change("cancel", **WHO, as_of=began_at).settled == 3


@pytest.mark.long_variants
@pytest.mark.parametrize(("name", "stored"), [("other", "other"), ("celery", "")])
def test_its_call_stays_in_the_queue_to_which_it_was_moved(mail, name, stored):
    mail.match()
    assert mail.outbox.find_tasks(name="invite").change("move", to=name, **WHO).settled == 3
    mail.work(stored)
    assert sorted(mail.ran) == PEOPLE


def test_it_is_paused_by_name_and_prevents_an_erasure(mail):
    expected = sorted(mail.match())
    mail.outbox.pause_tasks("invite", **WHO)
    mail.work()
    assert ids(mail.outbox, state="paused") == expected
    assert "bot" not in mail.outbox.explain("acme", event="e0").verdict
    with pytest.raises(InvalidInputError, match="unfinished"):
        mail.outbox.find_tasks(search="ann").change("erase", **WHO)
    mail.outbox.resume_tasks("invite", **WHO)
    mail.work()
    assert sorted(mail.ran) == PEOPLE


def test_a_failed_one_is_a_failed_task(mail, cli):
    keys = {"1": "b", "2": "c"}
    ann, *_ = mail.match(ordering_key=lambda event: keys[event["subject"]])
    mail.work()
    (group,) = mail.outbox.find_tasks().errors().groups
    assert (group.name, group.error, group.example.task_id, mail.state(ann)) == ("invite", "KeyError", ann, "FAILURE")
    assert cli("subscriptions", "list", "--tenant=acme", "--json")["subscriptions"][0]["failed"] == 1
    keys["0"] = "a"
    assert "1 task retried" in cli("tasks", "retry", "--name=invite", "--why=fixed", "-y")
    mail.work()
    assert mail.state(ann) == "SUCCESS"


def test_its_id_leads_to_the_task_into_which_its_call_was_merged(mail):
    task_ids = mail.match(unique_key=lambda event: event["type"])
    mail.make_calls()
    assert len({mail.outbox.task(task_id).task.task_id for task_id in task_ids}) == 1


@pytest.mark.usefixtures("kit")
def test_the_id_of_an_ordinary_call_costs_no_search_for_matches(app, monkeypatch):
    monkeypatch.delattr(matches.MongoMatches, "_with_computed_ids")
    assert OutboxBackend(app=app).get_state(str(uuid4())) == "PENDING"
    assert not app.outbox.revoke(str(uuid4()))
