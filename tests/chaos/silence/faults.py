"""The faults, and the workers that they affect."""

import signal
import time
from collections.abc import Callable
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial

from tests.chaos.bystanders.tasks import SECOND_QUEUE
from tests.chaos.silence.checks import LEASE_LATE_S, UNDISTURBED, Limits
from tests.chaos.silence.proxies import EVERY_CONNECTION, silenced
from tests.chaos.silence.relay_stop import relay_stopped
from tests.chaos.world import Deployment, Seat

_POOL = 4
_PAUSE_S = 2
_SETTLES_S = 2
"""After this long, the commands that a worker had sent before a fault have been applied."""
_BEFORE_SIGTERM_S = 5


class SilenceDeployment(Deployment):
    """Each fault is a method that takes an `Outage`, and records in it what the checks need."""

    def __init__(self, stack, environment, *, options, servers, own_links, worker_links):
        seats = [Seat(name, partial(self._worker, name), " ready.") for name in worker_links]
        super().__init__(stack, seats)
        self._environment = environment
        self._options = options
        self._replica_set = servers.replica_set
        self._worker_links = worker_links
        self._all_links = [own_links, *worker_links.values()]

    def _worker(self, name, _shift_s):
        words = [f"--pool={self._options.pool}", f"--concurrency={_POOL}", f"--queues=celery,{SECOND_QUEUE}"]
        words += [f"--hostname={name}@chaos", "--loglevel=INFO", "--include=tests.chaos.detour"]
        words += ["--task-events"] if self._options.events else []
        return self.stack.celery("worker", *words, name=name, CHAOS_WORKER=name, **self._worker_links[name].variables)

    @contextmanager
    def _lasting(self, outage, seconds=None):
        """Record the fault's times, and wait for the rest of its duration."""
        outage.since = time.time()
        yield
        time.sleep(max(0.0, outage.since + (seconds or self._options.seconds) - time.time()))
        outage.until = time.time()

    # Faults for all processes

    def pause(self, outage):
        with silenced(proxy for links in self._all_links for proxy in links.proxies), self._lasting(outage, _PAUSE_S):
            pass

    def silence_broker(self, outage, *, resets=False):
        with silenced((links.broker for links in self._all_links), resets=resets), self._lasting(outage):
            pass

    def silence_postgres(self, outage):
        with silenced(links.postgres for links in self._all_links), self._lasting(outage):
            pass

    def silence_member(self, outage, *, primary):
        member = self._replica_set.primary() if primary else self._replica_set.secondaries()[0]
        with member.proxy.hanging(EVERY_CONNECTION), self._lasting(outage):
            pass

    def terminate_workers(self, outage):
        """Send SIGTERM while the broker is silent. Every worker must exit before the silence ends."""
        self.stop_watch()
        workers = [seat.alive for seat in self.permanent]
        with silenced(links.broker for links in self._all_links):
            outage.since = time.time()
            time.sleep(_BEFORE_SIGTERM_S)
            for worker in workers:
                worker.signal(signal.SIGTERM)
            signalled_at = time.time()
            for worker in workers:
                left_s = max(0.0, signalled_at + self._options.seconds - time.time())
                if not worker.ended_within(timedelta(seconds=left_s)):
                    outage.troubles.append(f"{worker.name} still runs {self._options.seconds:g} s after SIGTERM")
                elif worker.poll():
                    outage.troubles.append(f"{worker.name} exited with {worker.poll()} after SIGTERM")
            outage.until = time.time()

    # Faults for one worker. They begin inside the relay's transaction, when that worker holds the most.

    def disconnect_worker(self, outage, *, server):
        with ExitStack() as fault:
            with relay_stopped(self.stack.folder) as name:
                links = self._worker_links[name]
                fault.enter_context(silenced(links.mongo if server == "mongo" else [getattr(links, server)]))
                fault.enter_context(self._lasting(outage))
            if server == "mongo":
                self._record_claims(outage, self.seats[name].alive)

    def kill_relay(self, outage):
        with ExitStack() as fault:
            with relay_stopped(self.stack.folder) as name:
                seat = self.seats[name]
                worker = seat.alive
                fault.enter_context(seat.lock)
                fault.enter_context(self._lasting(outage))
                worker.kill()
                self.stack.forget(worker)
            self._record_claims(outage, worker)
            self.take(seat)

    def _record_claims(self, outage, worker):
        time.sleep(_SETTLES_S)
        running = self._environment.database["trigger_effects"].find({"state": "claimed"})
        held = [effect for effect in running if f":{worker.pid}:" in effect["claimed_by"]]
        outage.claimed = frozenset(effect["event_id"] for effect in held if effect["kind"] == "task")
        outage.claimed_launches = frozenset(effect["tenant_id"] for effect in held if effect["kind"] == "launch")


@dataclass(frozen=True)
class Fault:
    inject: Callable
    limits: Limits = field(default_factory=Limits)
    depends_on_broker: bool = False
    """Whether it is repeated for each broker."""
    needs_replica_set: bool = False
    ends_workers: bool = False


_D = SilenceDeployment
FAULTS = {
    "pause": Fault(_D.pause, UNDISTURBED, depends_on_broker=True),
    "broker": Fault(_D.silence_broker, depends_on_broker=True),
    "broker-one-worker": Fault(partial(_D.disconnect_worker, server="broker"), depends_on_broker=True),
    "broker-reset": Fault(partial(_D.silence_broker, resets=True), depends_on_broker=True),
    "postgres": Fault(_D.silence_postgres, Limits(stops_postgres=True)),
    "postgres-one-worker": Fault(partial(_D.disconnect_worker, server="postgres")),
    "mongo-one-worker": Fault(partial(_D.disconnect_worker, server="mongo")),
    "kill-relay": Fault(_D.kill_relay),
    "mongo-secondary": Fault(partial(_D.silence_member, primary=False), needs_replica_set=True),
    "mongo-primary": Fault(
        partial(_D.silence_member, primary=True),
        Limits(delay_s=LEASE_LATE_S, stops_primary=True),
        needs_replica_set=True,
    ),
    "broker-sigterm": Fault(_D.terminate_workers, depends_on_broker=True, ends_workers=True),
}
