"""One simulated worker whose commands each take a round trip."""

from functools import partial

ROUND_TRIP_S = 0.04
_UPKEEP = {"workers", "ticks", "metrics"}


class Site:
    """One worker, and a task that notes when it starts."""

    def __init__(self, simulation):
        self.simulation = simulation
        self.starts = []
        self.note = self.define("note", lambda _task, **_: self.starts.append(simulation.scheduler.monotonic()))

    def define(self, name, function, **options):
        def run(task, *args, **kwargs):
            return function(task, *args, **kwargs)

        return self.simulation.app.task(run, name=name, bind=True, shared=False, **options)

    def run(self, act, seconds=3):
        """Return when the act began."""
        simulation = self.simulation
        if not simulation.workers:
            simulation.start_workers(1, 4)
        simulation.server.distance_s = ROUND_TRIP_S / 2
        began_at = simulation.scheduler.monotonic()
        simulation.client(act)
        simulation.scheduler.run_for(seconds)
        assert not simulation.errors.lines
        return began_at

    def commands(self, since, until):
        return [one[2:] for one in self.simulation.server.commands if since < one[0] <= until and one[3] not in _UPKEEP]

    def publish(self, name="note", seconds=3):
        outbox = self.simulation.outbox
        outbox.subscribe("acme", "on-noted", name, types=["noted"])
        return self.run(partial(outbox.append, "acme", event_id="event", type="noted"), seconds)
