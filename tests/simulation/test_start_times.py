"""Checks the times stated in the README of this folder. `pytest -s` prints the figures."""

from contextlib import contextmanager
from functools import cache, partial
from statistics import mean

import pytest

from tests.simulation.workers.simulation import simulated

R = 0.04
SLACK = 0.008
"""The simulated stream adds up to 5 ms, and each turn of a thread 0.1 ms."""
SETTLED_S = 7
"""New workers all keep their streams open for the first few seconds."""


class Workers:
    """Workers and one task. Calls are numbered in the order in which they are sent."""

    def __init__(self, simulation, count, processes, options):
        self.simulation = simulation
        self.run_for = simulation.scheduler.run_for
        self.now = simulation.scheduler.monotonic
        self.sent, self.started, self.ended = [], {}, {}

        def work(number, seconds):
            self.started[number] = self.now()
            simulation.scheduler.sleep(seconds)
            self.ended[number] = self.now()

        self.task = simulation.app.task(work, name="timed", shared=False, **options)
        simulation.server.distance_s = R / 2
        simulation.start_workers(count, processes)

    def send(self, seconds=0.01, tenant="measured", then_s=0):
        number = len(self.sent)
        self.sent.append(self.now())
        self.simulation.client(partial(self.task.apply_async, (number, seconds), tenant=tenant))
        self.run_for(then_s)
        return number

    def starts(self, calls):
        for _ in range(100):
            if set(calls) <= set(self.started):
                break
            self.run_for(0.1)
        return [self.started[call] for call in calls]

    def waits(self, calls):
        return [start - self.sent[call] for call, start in zip(calls, self.starts(calls), strict=True)]


@contextmanager
def running(count=1, processes=4, **options):
    with (
        simulated() as simulation,
        # A real process estimates the server's time. With the stand-in, it would send a command each time.
        simulation.estimating_time(),
    ):
        yield Workers(simulation, count, processes, options)
        assert not simulation.errors.lines


def single_calls(**options):
    with running(**options) as workers:
        workers.run_for(SETTLED_S)
        return workers.waits([workers.send(then_s=0.37) for _ in range(6)])


@cache
def random_calls(processes=40):
    """By default, the listener has room for every call. With 16 processes, it passes on a part of some bursts."""
    with running(4, processes) as workers:
        workers.run_for(SETTLED_S)
        draw = workers.simulation.random.expovariate
        return workers.waits([workers.send(draw(20), then_s=draw(100)) for _ in range(80)])


@cache
def beside_backlog(seconds):
    """Return each call's wait, and the times from its sending to the ends of tasks."""
    with running() as workers:
        for share in (0.25, 0.5, 0.75, 1):  # The tasks then end at even intervals.
            workers.send(seconds * share, "backlog", then_s=0.002)
        for _ in range(70 if seconds < 1 else 36):
            workers.send(seconds, "backlog")
        workers.run_for(0.3 + 2 * seconds)
        calls = [workers.send(seconds, then_s=0.13 + 1.3 * seconds) for _ in range(4)]
        waits = workers.waits(calls)
        assert len(workers.started) < len(workers.sent), "the backlog ended too early"
        workers.run_for(seconds)
        return waits, [sorted(end - workers.sent[call] for end in workers.ended.values()) for call in calls]


def after_free_process(seconds, *, not_before, among):
    """Return each call's least delay after one of the first `among` ends that follow its sending by `not_before`."""
    return [
        min((wait - end for end in [end for end in ends if end >= not_before][:among]), key=abs)
        for wait, ends in zip(*beside_backlog(seconds), strict=True)
    ]


def after_permit_is_free():
    with running(concurrency=2) as workers:
        waits = []
        for number in range(3):
            first = workers.send(0.5 + 0.037 * number)
            workers.send(1.3, then_s=0.3)
            (start,) = workers.starts([workers.send(then_s=1.63)])
            waits.append(start - workers.ended[first])
        return waits


@cache
def after_kill():
    """Return the waits after 1 s and after 20 s. Each kill is at another time between two polls."""
    early, late = [], []
    for offset_s in (0, 0.1):
        with running(3) as workers:
            workers.run_for(SETTLED_S + offset_s)
            (listener,) = [one for one in workers.simulation.workers if one.dispatcher.peers.listens("effects:celery")]
            listener.kill()
            workers.run_for(1)
            early += workers.waits([workers.send(then_s=19)])
            late += workers.waits([workers.send(then_s=0.37) for _ in range(2)])
    return early, late


def case(name, measure, least, most):
    return pytest.param(measure, least, most, id=name)


LONGEST_READ_WAIT = max(0.02, R)
PATIENCE = 0.1 + 6 * R

CASES = [
    case("idle", single_calls, 2 * R, 2 * R),
    case("steady", random_calls, 2 * R, 2 * R + LONGEST_READ_WAIT),
    case("steady-mean", lambda: [mean(random_calls())], 2 * R, 2 * R + LONGEST_READ_WAIT / 2),
    case("passed-on", partial(random_calls, 16), 2 * R, 6 * R + LONGEST_READ_WAIT),
    case("backlog-0.1s", lambda: beside_backlog(0.1)[0], 2 * R, 3 * R + 0.12),  # The longest task takes 0.12 s.
    case("backlog-1s", partial(after_free_process, 1, not_before=2 * R, among=1), 0, 0),
    case("backlog-2s", partial(after_free_process, 2, not_before=R, among=2), 2 * R, 4 * R),
    case("free-permit", partial(single_calls, concurrency=2), 4 * R, 4 * R),
    case("awaited-permit", after_permit_is_free, 4 * R, 4 * R),
    case("1s-after-kill", lambda: after_kill()[0], PATIENCE + 2 * R, PATIENCE + 1 + 3 * R),
    case("20s-after-kill", lambda: after_kill()[1], 2 * R, 2 * R),
]


@pytest.mark.long_variants
@pytest.mark.parametrize(("measure", "least", "most"), CASES)
def test_calls_start_within_the_stated_range(measure, least, most):
    times = measure()
    print(f"{min(times):.3f} to {max(times):.3f} s, mean {mean(times):.3f} s")  # noqa: T201
    assert least <= min(times)
    assert max(times) <= most + SLACK
