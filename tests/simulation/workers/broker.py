"""The broker through which simulated workers wake each other."""

from functools import partial


class Broker:
    """Workers notice that it `is_down`, but not that it `is_frozen`. It loses and delays messages as streams do."""

    def __init__(self, server):
        self.server = server
        self.is_down = False
        self.is_frozen = False
        self.receivers = {}

    def deliver(self, worker_id, message):
        server = self.server
        is_lost = self.is_down or self.is_frozen or server.happens(server.chances.lost_announcement)
        if worker_id in self.receivers and not is_lost:
            process, on_message = self.receivers[worker_id]
            server.scheduler.spawn(process, partial(self._arrive, on_message, message))

    def _arrive(self, on_message, message):
        server = self.server
        server.scheduler.sleep(
            server.random.uniform(0, 5 if server.happens(server.chances.late_announcement) else 0.003)
        )
        on_message(message)


class SimulatedMailbox:
    def __init__(self, broker, process):
        self._broker = broker
        self._process = process
        self.send = broker.deliver

    @property
    def is_open(self):
        return not self._broker.is_down

    def open(self, worker_id, on_message):
        self._broker.receivers[worker_id] = (self._process, on_message)
