"""One run with one broker: start the servers, workers and senders, and inject the faults one at a time."""

import math
import os
import time
from contextlib import ExitStack, closing, suppress

import pytest

from tests.acceptance.stack import SHORT, running_stack
from tests.chaos.bystanders.trickle import start_bystanders, stop_schedules
from tests.chaos.plan import BYSTANDER_WORKERS, worker_lanes
from tests.chaos.silence.checks import ORDINARY_WITHIN_S, Outage, judge
from tests.chaos.silence.environment import SilenceEnvironment
from tests.chaos.silence.faults import FAULTS, SilenceDeployment
from tests.chaos.silence.proxies import Links
from tests.chaos.silence.senders import start_senders
from tests.chaos.silence.servers import running_servers
from tests.cluster.proxy import ProxyThread
from tests.oracle.bystander_checks import NO_FAULT

_READY_WITHIN_S = 120
_WARM_UP_S = 8
_AFTER_FAULT_S = 10
"""The effects of a fault are observed for at least this long."""
_CATCH_UP_S = 60
_UNUSED_BROKER_URL = "redis://unused.invalid"
"""The stack needs a Redis URL for the ready-made app, which is not started here."""


def run_faults(folder, broker, names, options, say):
    """Return the figures of each fault, by name. Raises MissingBrokerError."""
    replicated = any(FAULTS[name].needs_replica_set for name in names)
    with ExitStack() as ends:
        servers = ends.enter_context(running_servers(folder, broker, replicated=replicated))
        thread = ends.enter_context(ProxyThread())

        def links(mongo_ports=()):
            urls = {"broker_url": servers.broker_url, "postgres_url": servers.postgres_url}
            return ends.enter_context(closing(Links(thread, mongo_ports=mongo_ports, **urls)))

        own_links = links()
        worker_links = {name: links(servers.mongo_ports) for name in worker_lanes(BYSTANDER_WORKERS)}
        stack = _start_stack(ends, folder, servers, CHAOS_RESULTS=options.results, **own_links.variables)
        environment = SilenceEnvironment()
        ends.enter_context(closing(environment.outbox))
        ends.enter_context(environment.database.client)
        deployment = SilenceDeployment(
            stack, environment, options=options, servers=servers, own_links=own_links, worker_links=worker_links
        )
        ends.callback(deployment.stop_watch)
        ends.callback(environment.begin_ending)
        return _Run(environment, deployment, say).drive(servers, names)


def _start_stack(ends, folder, servers, **variables):
    """All of the outbox's settings have their defaults."""
    patch = ends.enter_context(pytest.MonkeyPatch.context())
    urls = {"mongo_url": servers.mongo_url, "broker_url": _UNUSED_BROKER_URL}
    stack = ends.enter_context(running_stack(folder, patch, database="chaos", **urls, **variables))
    for name in (*SHORT, "OUTBOX_BOTS", "OUTBOX_BROKER_URL"):
        patch.delenv(name)
    stack.app = "tests.chaos.silence.application"
    stack.fresh = True  # gevent must patch the standard library before anything else is imported.
    return stack


class _Run:
    def __init__(self, environment, deployment, say):
        self._environment = environment
        self._deployment = deployment
        self._say = say
        self._outages = []

    def drive(self, servers, names):
        environment = self._environment
        environment.outbox.declare_subscriptions()
        self._deployment.start()
        environment.wait_until(self._are_workers_ready, _READY_WITHIN_S, "the workers start")
        senders = [*start_bystanders(environment), *start_senders(environment, servers)]
        time.sleep(_WARM_UP_S)
        for name in names:
            if not FAULTS[name].ends_workers:
                self._await_recovery(self._inject(name))
        self._finish_work(senders)
        for name in names:
            if FAULTS[name].ends_workers:
                self._inject(name)
        figures = judge(environment.history(), self._outages)
        troubles = [*environment.errors, *self._take_exits()]
        figures[NO_FAULT].violations += [f"process: {trouble}" for trouble in troubles]
        return figures

    def _are_workers_ready(self):
        return all(seat.ready in seat.alive.log.read_text("utf-8", "replace") for seat in self._deployment.permanent)

    def _inject(self, name):
        fault = FAULTS[name]
        outage = Outage(fault=name, limits=fault.limits)
        self._outages.append(outage)
        self._say(f"{name} begins")
        try:
            fault.inject(self._deployment, outage)
        except Exception as error:  # noqa: BLE001 - it is reported as a violation, and the other faults go on
            outage.troubles.append(f"the fault raised {type(error).__name__}: {error}")
            outage.until = time.time()
        self._say(f"{name} ended; the load average is {os.getloadavg()[0]:.1f}")
        return outage

    def _await_recovery(self, outage):
        """Wait until each worker consumes and the delayed calls have started, so that faults are judged separately."""
        environment = self._environment
        workers = self._deployment.seats.keys()
        time.sleep(_AFTER_FAULT_S)
        self._wait(lambda: workers <= environment.first_ordinary_runs(outage.until).keys(), outage, ORDINARY_WITHIN_S)
        self._wait(lambda: not self._waiting_calls(outage), outage, _CATCH_UP_S)
        ran_at = environment.first_ordinary_runs(outage.until)
        outage.ordinary_after_s = {worker: ran_at.get(worker, math.inf) - outage.until for worker in workers}
        outage.troubles += self._take_exits()
        outage.recovered_at = time.time()

    def _wait(self, condition, outage, within_s):
        """The checks report a condition that has not come true."""
        with suppress(TimeoutError):
            self._environment.wait_until(condition, outage.until + within_s - time.time(), "recovery")

    def _waiting_calls(self, outage):
        history = self._environment.history()
        sent_since_start = (call for call in history.unfinished() if call.sent_at >= outage.since)
        overdue_before = time.time() - _AFTER_FAULT_S / 2
        return [call for call in sent_since_start if call.sent_at < overdue_before and history.start_of(call) is None]

    def _take_exits(self):
        exits = self._deployment.ended_by_themselves
        return [exits.pop(0) for _ in range(len(exits))]

    def _finish_work(self, senders):
        environment = self._environment
        environment.begin_ending()
        for sender in senders:
            sender.join(_CATCH_UP_S)
            if sender.is_alive():
                environment.errors.append(f"a sender's call has not returned within {_CATCH_UP_S} s")
        stop_schedules(environment)
        with suppress(TimeoutError):
            environment.wait_until(lambda: not environment.history().unfinished(), _CATCH_UP_S, "all work finishes")
