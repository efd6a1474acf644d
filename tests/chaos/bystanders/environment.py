"""What the tasks, calls and faults need from the chaos run or the simulation in which they run."""

from abc import ABC, abstractmethod
from dataclasses import dataclass

from tests.chaos.bystanders.tasks import Tasks


@dataclass(frozen=True, kw_only=True)
class Sizes:
    """The amounts of work. The defaults are those of the chaos run."""

    pace_s: float = 2.0
    """The pause between two rounds of calls."""
    chains_into_key: int = 250
    large_results: int = 40
    result_bytes: int = 3_500_000
    large_arguments: int = 20
    argument_bytes: int = 5_000_000
    fan_out: int = 20_000


class Environment(ABC):
    """The tasks, clock and records of one process."""

    def __init__(self, app, sizes):
        self.sizes = sizes
        self.outbox = app.outbox
        self.tasks = Tasks(app, self)

    @property
    @abstractmethod
    def database(self):
        """The outbox's database, on the application's own client."""

    @abstractmethod
    def now(self):
        """Return the time in seconds, which is the same in all processes."""

    @abstractmethod
    def sleep(self, seconds):
        """Wait."""

    @abstractmethod
    def record(self, entry):
        """Add an entry to the history."""

    @abstractmethod
    def history(self):
        """Return the entries of all processes."""

    @abstractmethod
    def begin_ending(self):
        """Tell all processes that the last fault is over."""

    @abstractmethod
    def is_ending(self):
        """Return whether the last fault is over."""

    @abstractmethod
    def start_thread(self, function):
        """Run a function in this process, and return an object with the method `is_alive`."""

    @abstractmethod
    def crash(self):
        """Kill this pool process."""

    def wait_until(self, condition, within_s, what):
        deadline = self.now() + within_s
        while not condition():
            if self.now() > deadline:
                raise TimeoutError(f"not within {within_s:g} s: {what}")
            self.sleep(0.5)
