"""`outbox tasks pause`, and what is reported about names and options that match nothing."""

import re

import pytest
from celery import chord

from outbox_core.cli import outbox as commands
from outbox_core.engine.model.workers import WorkerReport
from tests.tasks.wording import EVENT_WORDS
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("O09")
WHY = ("--why", "test")


@pytest.fixture
def shop(app, flows):
    """Three tasks, and a worker's report of them."""
    names = ["shop.send_mail", "shop.send_sms", "shop.charge"]
    own = {"worker_id": "w", "name": "one@here", "pool": "prefork", "concurrency": 1, "running": 0, "stopped": True}
    app.outbox.store.workers.record(WorkerReport(queues=["celery", "mail"], default_queue="celery", tasks=names, **own))
    tasks = [app.task(name=name)(lambda name=name: flows.do(name)) for name in names]

    def call_all(**options):
        flows.runs.clear()
        tasks[0].apply_async(queue="mail", **options)
        for task in tasks[1:]:
            task.apply_async(**options)
        return run(options.get("tenant", "default"))

    def run(tenant="default"):
        flows.work(tenant)
        app.outbox.run_slice(tenant, queue="mail")
        return sorted(name.removeprefix("shop.") for name in flows.ran("value"))

    call_all.run = run
    return call_all


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("words", "running"),
    [
        (["shop.send_sms"], ["charge", "send_mail"]),
        (["shop.send_*"], ["charge"]),
        (["*"], []),
        (["--queue", "mail"], ["charge", "send_sms"]),
        (["--queue", "celery"], ["send_mail"]),
    ],
)
def test_a_pause_holds_only_what_it_selects_until_it_is_resumed(shop, cli, app, words, running):
    cli("tasks", "pause", *words, *WHY)
    assert shop() == running
    held = next(iter(app.outbox.find_tasks(state="paused")))
    assert "outbox tasks resume" in cli("tasks", "show", held.task_id)
    assert f"{3 - len(running)} task" in cli("tasks", "resume", *words)
    assert shop.run() == ["charge", "send_mail", "send_sms"]


def test_the_log_names_what_was_paused_and_resumed_and_who_did_it(app, caplog):
    app.outbox.pause_tasks("shop.charge", by="ann", why="outage")
    app.outbox.resume_tasks("shop.charge", by="ann", why="fixed")
    assert caplog.messages == [
        "task shop.charge is paused by ann: outage",
        "task shop.charge is resumed by ann: fixed",
    ]


def test_overlapping_pauses_are_independent_and_one_can_be_for_a_tenant(shop, cli, app):
    cli("tasks", "pause", "shop.send_*", *WHY)
    cli("tasks", "pause", "--queue", "celery", "--tenant", "acme", "--yes", *WHY)
    assert (shop(), shop(tenant="acme")) == (["charge"], [])
    assert "still paused: every task matching shop.send_*" in cli("tasks", "resume", "shop.send_sms", code=1)
    assert "3 tasks resumed" in cli("tasks", "resume", "shop.send_*")
    assert sorted(task.name for task in app.outbox.find_tasks(state="paused")) == ["shop.charge", "shop.send_sms"]
    assert shop.run("acme") == ["send_mail"]


def test_a_pattern_does_not_hold_the_outboxs_own_tasks(flows, app):
    app.outbox.pause_tasks("o*", by="ann", why="test")
    body = chord([flows.value.s(1), flows.value.s(2)])(flows.total.s())
    flows.work()
    assert flows.result(body) == [1, 2]


@pytest.mark.long
def test_a_pause_holds_the_chunks_of_its_task_for_as_long_as_it_lasts(timed, kit):
    kit.outbox.pause_tasks("val*", by="ann", why="test")
    timed.value.chunks([(1,), (2,), (3,)], 2).apply_async()
    kit.run_for("2m")
    assert timed.ran("value") == []
    kit.outbox.resume_tasks("val*", by="ann", why="test")
    kit.run_to_the_end(20)
    assert sorted(timed.ran("value")) == [1, 2, 3]


def test_a_pause_ends_after_its_duration_which_a_later_pause_replaces(timed, kit):
    def pause(**options):
        return kit.outbox.pause_tasks("value", by="ann", why="test", **options)

    assert pause(duration="10m")
    timed.value.delay(1)
    assert (pause(), pause()) == (True, False)
    kit.run_for("1h")
    assert pause(duration="30m")
    kit.advance("29m")
    kit.drain_and_run_all()
    assert timed.ran("value") == []
    kit.run_to_the_end(60)
    assert (timed.ran("value"), kit.outbox.paused()) == ([1], [])


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["shop.send_mial"], "did you mean shop.send_mail"),
        (["send_sms"], "did you mean shop.send_sms"),
        (["send_*"], "no known durable task matches"),
        (["--queue", "mial"], "no queue named 'mial'"),
        (["--tenant", "nobody"], "has nothing stored"),
        (["shop.[a]*"], "not a pattern"),
        (["shop.charge", "--queue", "mail"], "not both"),
        (["shop.charge", "--for", "soon"], "not a duration"),
        (["shop.charge", "--for", "0"], "above zero"),
        ([], "give a task's name"),
    ],
)
@pytest.mark.usefixtures("shop")
def test_a_pause_that_would_hold_nothing_is_refused(cli, app, words, said):
    assert said in cli("tasks", "pause", *words, *WHY, code=2)
    assert app.outbox.paused() == []


@pytest.mark.usefixtures("shop")
def test_an_unknown_name_is_paused_with_yes_and_lists_report_unknown_terms(cli, app):
    assert "did you mean shop.charge" in cli("pause", "bot", "shop.chrage", "--yes", *WHY)
    assert "warning: tenant nobody" in cli("pause", "tenant", "nobody", "--yes", *WHY)
    assert cli("pause", "bot", "shop.charge", *WHY) == "task shop.charge is paused\n"
    assert len(app.outbox.paused()) == 3
    for option in ("--name", "--queue", "--tenant", "--error"):
        assert "unheard" in cli("tasks", "list", option, "unheard").replace("no tasks found", "")
        assert "unheard" in cli("tasks", "retry", option, "unheard", *WHY)


@pytest.mark.parametrize("first", [(), ("--for", "1h")])
@pytest.mark.usefixtures("shop")
def test_a_pause_is_shortened_only_with_yes(cli, app, first):
    pause = ("tasks", "pause", "shop.charge", *WHY)
    cli(*pause, *first)
    (longer,) = app.outbox.paused()
    assert "add --yes" in cli(*pause, "--for", "5m", code=2)
    assert app.outbox.paused() == [longer]
    assert "warning: it is already paused" in cli(*pause, "--for", "5m", "--yes")
    (shorter,) = app.outbox.paused()
    assert "warning" not in cli(*pause, "--for", "10m")
    assert app.outbox.paused()[0].until > shorter.until


def test_the_help_lists_the_commands_for_tasks_first(cli):
    before, _, after = cli("--help").partition("Commands for events:")
    listed = re.findall(r"^  ([\w-]+)  ", before.partition("Commands:")[2], re.MULTILINE)
    assert listed == [
        "tasks",
        "schedules",
        "limits",
        "dev",
        "schema",
        "doctor",
        "probe",
        "metrics",
        "restored",
        "erase-tenant",
    ]
    assert not EVENT_WORDS.search(before)
    assert all(f"  {name} " in after for name in set(commands.list_commands(None)) - {*listed, "signal"})


@pytest.mark.long
def test_real_workers_obey_a_timed_pause_and_speak_only_of_tasks(deploy):
    shop = deploy()
    workers = [shop.worker(f"-nw{number}") for number in range(2)]
    outbox = shop.app.outbox
    wait_until(lambda: len(outbox.workers()) == 2)
    outbox.pause_tasks(queue="celery", duration="4s", by="ann", why="test")
    results = [shop.add.delay(number, 1) for number in range(10)]
    wait_until(lambda: outbox.task_summary().total.paused == 10)
    assert [result.get(30) for result in results] == list(range(1, 11))
    assert outbox.paused() == []
    chord([shop.add.s(1, 1), shop.add.s(2, 2)])(shop.add.si(1, "a"))
    wait_until(lambda: outbox.task_summary().total.failed == 1)
    for worker in workers:
        log = worker.log.read_text().replace("effect-outbox", "")
        assert not EVENT_WORDS.findall(re.sub(r'File "[^"]+".*\n.*', "", log))
        assert "outbox.chord" not in log
