"""A busy workflow looks for its next signal before it suspends."""

from contextvars import Context
from dataclasses import replace

import pytest

from outbox_core.engine.run.event_loop import in_event_loop
from outbox_core.engine.workflows.signal_lines import line_of_task
from outbox_core.engine.workflows.store.steps_mongo import StepWrites
from tests.workflows.releases import Service

pytestmark = pytest.mark.promise("T13")


class Entity(Service):
    """Its worker has room. Before each look for signals, the next of `meanwhile` happens."""

    def __init__(self, flows, monkeypatch, **options):
        super().__init__(flows, **options)
        self.has_room = True
        self.meanwhile = []
        self.looks = 0
        self.runs = []
        self.release(self._collect_async if options.get("is_async") else self._collect)
        arrivals = StepWrites.arrivals

        def look(*args):
            assert not in_event_loop()
            self.looks += 1
            if self.meanwhile:
                Context().run(self.meanwhile.pop(0))
            return arrivals(*args)

        monkeypatch.setattr(StepWrites, "arrivals", look)
        monkeypatch.setattr(self.outbox.tasks, "has_room", lambda: self.has_room)

    def _collect(self, step):
        self.runs.append(values := [])
        while signal := step.receive("next", "add", "1h", close=True):
            values.append(signal.value)

    async def _collect_async(self, step):
        self.runs.append(values := [])
        while signal := await step.receive("next", "add", "1h", close=True):
            values.append(signal.value)

    def send(self, value=None, name="add"):
        self.outbox.signal("one", name, value)

    def start_busy(self, *meanwhile):
        self.meanwhile += meanwhile
        self.task.apply_async(task_id="one")
        self.send(0)
        self.send(1)
        self.flows.work()


@pytest.fixture
def entity(timed, monkeypatch):
    return Entity(timed, monkeypatch)


@pytest.mark.parametrize("is_async", [False, True])
def test_one_run_takes_the_signals_that_keep_coming_and_then_suspends(timed, monkeypatch, kit, is_async):
    entity = Entity(timed, monkeypatch, is_async=is_async)
    entity.start_busy(lambda: entity.send(2), list, lambda: entity.send(name="other"), lambda: entity.send(3))
    assert (entity.runs, entity.row.open_wait.label) == ([[0, 1, 2, 3]], "next #5")
    kit.run_for("2h")
    assert (entity.runs, entity.state) == ([[0, 1, 2, 3]] * 2, "succeeded")


def test_mongodb_returns_only_the_signals_that_a_run_lacks(flows):
    def code(step):
        effects, claim, known = step._log.run.store.effects, step._log.run.claim, step._log.table.workflow
        nothing = effects.arrivals(claim, known)
        Context().run(service.outbox.signal, "one", "add", "second")
        values = {at: signal.value for at, signal in effects.arrivals(claim, known).items()}
        service.flows.do([nothing, list(values.items()), effects.arrivals(replace(claim, claim_id="old"), known)])

    service = Service(flows)
    service.release(code)
    service.task.apply_async(task_id="one")
    service.signal("add", "first")
    assert service.done == [[{}, [(1, '"second"')], {}]]


@pytest.mark.parametrize("gap", ["1m", 0.2])
def test_an_entity_whose_signals_are_further_apart_does_not_linger(entity, kit, gap):
    entity.task.apply_async(task_id="one")
    for value in range(4):
        entity.signal("add", value)
        kit.advance(gap)
    assert (entity.runs[-1], entity.looks) == ([0, 1, 2, 3], 0)


def test_a_later_replay_of_frequent_signals_does_not_linger(entity, kit):
    entity.start_busy()
    entity.looks = 0
    kit.advance("1m")
    entity.signal("other")
    assert (len(entity.runs), entity.looks) == (2, 0)


@pytest.mark.parametrize("options", [{"time_limit": 60}, {"soft_time_limit": 60}, {"concurrency": 5}], ids=str)
def test_a_run_with_a_time_limit_or_a_permit_does_not_linger(timed, monkeypatch, kit, options):
    entity = Entity(timed, monkeypatch, **options)
    entity.start_busy()
    kit.run_for(0.01)
    assert (entity.runs, entity.looks) == ([[0, 1]], 0)


def test_nothing_lingers_in_the_test_kit(entity, monkeypatch):
    monkeypatch.delattr(entity.outbox.tasks, "has_room")
    entity.start_busy()
    assert (entity.runs, entity.looks) == ([[0, 1]], 0)


def test_a_run_suspends_as_soon_as_other_work_wants_its_process(entity):
    entity.start_busy(lambda: setattr(entity, "has_room", False))
    assert (entity.runs, entity.looks) == ([[0, 1]], 1)


def test_a_revocation_ends_the_run_before_its_next_signal(entity):
    entity.start_busy(lambda: [entity.send(2), entity.outbox.revoke("one")])
    assert (entity.runs, entity.looks, entity.state) == ([[0, 1]], 1, "cancelled")


def test_a_run_suspends_if_signals_wait_outside_its_document(entity):
    effects = entity.outbox.tenant("default").effects
    entity.start_busy(lambda: effects.note_waiting_line("one", line_of_task("one")))
    assert (entity.runs, entity.looks) == ([[0, 1]] * 2, 1)


def test_a_run_is_repeated_if_it_has_received_more_than_signals(entity):
    entity.start_busy(lambda: [entity.send(2), entity.edit({"$inc": {"received": 1}})])
    assert entity.runs == [[0, 1], [0, 1, 2]]


def test_a_run_that_stays_busy_is_claimed_again_after_a_slice(entity, kit):
    entity.start_busy(*[lambda: [kit.advance(0.03), entity.send()]] * 50)
    assert 25 < len(entity.runs[0]) < 40
