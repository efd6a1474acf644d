"""With `install`, a worker does no worse than a plain Celery worker that meets the same fault at the same time.

It does not exit, its durable tasks finish during the fault, and it loses no call or result. While each reply comes
within 3 s, it repeats no call that Celery does not repeat. `pytest -s` prints both workers' runs and results.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

import pytest

from tests.parity.brokers import LARGE_BYTES, RabbitMQ, Redis, RedisWithoutCommands, Sentinels
from tests.parity.sides import DURABLE, LATE_ACK, REVOKED, Side
from tests.tasks.deployment import deployment
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("C03")]

OUTAGE_S = 10
"""The shortest outage. It outlasts the outbox's deadline, and Celery's first attempts to publish and to reconnect."""

PING_WITHIN_S = 60
PLAIN_WITHIN_S = 150
INSTALLED_WITHIN_S = 60
"""How long the installed worker may still take when the plain one has finished."""

MAY_STAY_QUEUED = ("during.group.", "during.chain.", "during.retry")
"""At 2 s for each reply, Celery takes 8 s for each message, so the fault does not wait for all of them."""

MOST_RUNS_WITHOUT_REPLIES = 2
"""A call whose fate is unknown is sent once more."""


@dataclass(frozen=True)
class Case:
    broker: type
    fault: str
    """The broker's method that causes the fault."""
    is_outage: bool = False
    """Whether Celery cannot work until the fault ends. Otherwise everything must be delivered while it lasts."""
    replies: bool = True
    """Whether each reply, which may be a refusal, comes within 3 s."""
    size: int = 0
    """The bytes in a received message, in a task's call and in a result."""

    def __str__(self):
        return f"{self.broker.name}-{self.fault}"


CASES = [
    Case(Redis, "slow"),
    Case(Redis, "narrow", size=LARGE_BYTES),
    Case(Redis, "full", is_outage=True),
    Case(Redis, "read_only", is_outage=True),
    Case(Redis, "restarted", is_outage=True, replies=False),
    Case(Redis, "password_changed", is_outage=True),
    Case(Redis, "restricted"),
    Case(RedisWithoutCommands, "commands_renamed"),
    Case(Sentinels, "one_frozen"),
    Case(Sentinels, "failover", is_outage=True, replies=False),
    Case(RabbitMQ, "slow"),
    Case(RabbitMQ, "narrow", size=LARGE_BYTES),
    Case(RabbitMQ, "full", is_outage=True, replies=False),
    Case(RabbitMQ, "read_only", is_outage=True),
    Case(RabbitMQ, "restarted", is_outage=True, replies=False),
    Case(RabbitMQ, "failover", is_outage=True, replies=False),
    Case(RabbitMQ, "password_changed", is_outage=True),
    Case(RabbitMQ, "restricted"),
]


@pytest.fixture(scope="module")
def rabbit(tmp_path_factory, mongo_server):
    with deployment(tmp_path_factory.mktemp("rabbit"), mongo_server, rabbit=True) as owner:
        yield owner


@pytest.mark.parametrize("case", CASES, ids=str)
def test_install_makes_nothing_worse(case, request, tmp_path, mongo_server):
    server = [request.getfixturevalue("rabbit")] if case.broker is RabbitMQ else []
    with ExitStack() as stack:
        broker = case.broker(stack, tmp_path, *server)
        plain = Side(tmp_path, stack, mongo_server.url, broker, case.fault, installed=False)
        installed = Side(tmp_path, stack, mongo_server.url, broker, case.fault, installed=True)
        comparison = Comparison(case, plain, installed)
        comparison.start()
        with getattr(broker, case.fault)():
            comparison.work_during_fault()
        comparison.work_after_fault()
        report = comparison.report()
    if comparison.problems:
        pytest.fail(report, pytrace=False)
    print(report)  # noqa: T201 - `pytest -s` shows what plain Celery does in the cases that pass


def _overdue(side):
    """Return what a lasting fault has not let through. The calls that it leaves in the queue are counted afterwards."""
    awaited = [call for call in side.calls if not call.startswith(MAY_STAY_QUEUED)]
    return side.undelivered(awaited) or side.unfinished_rows()


class Comparison:
    """Gives both workers the same work, and collects the ways in which the installed one does worse."""

    def __init__(self, case, plain, installed):
        self.problems = []
        self._case = case
        self._plain = plain
        self._installed = installed
        self._sides = (plain, installed)

    def start(self):
        for side in self._sides:
            side.start_worker()
            side.send_round("during", self._case.size)
        for side in self._sides:
            side.wait_at_gate()

    def work_during_fault(self):
        began_at = time.monotonic()
        for side in self._sides:
            side.open_gate()
        self._installed.send_durable("wait", "during.sent", self._case.size)
        if self._case.is_outage:
            self._expect("durable tasks did not finish during the fault", self._unfinished_durable_calls, 30)
            time.sleep(max(0, began_at + OUTAGE_S - time.monotonic()))
            return
        for side in self._sides:
            side.send("echo", "during.sent", "x" * self._case.size)
        self._use_remote_control("during", reply_within_s=PING_WITHIN_S)
        self._expect("the control did not work during the fault", partial(_overdue, self._plain), PLAIN_WITHIN_S)
        self._expect("not delivered during the fault", partial(_overdue, self._installed), INSTALLED_WITHIN_S)
        if self._plain.has_logged_an_error():
            self.problems.append("the fault is meant to cause no error in plain Celery, but it did")

    def work_after_fault(self):
        self._use_remote_control("after", reply_within_s=2)
        for side in self._sides:
            side.send_round("after")
        later = [call for call in self._plain.calls if call.startswith("after.")]
        self._expect("the control did not deliver after the fault", partial(self._plain.undelivered, later), 60)
        self._expect("stored calls are not done", self._installed.unfinished_rows, INSTALLED_WITHIN_S)
        self._expect("lost", self._lost, INSTALLED_WITHIN_S)
        self._use_remote_control("last", reply_within_s=2)  # Its call is queued behind any repeated one.
        for side in self._sides:
            self._expect(f"not revoked by the {side.name} worker", partial(side.undelivered, [f"last.{REVOKED}"]), 30)
        if repeated := self._repeated():
            self.problems.append(f"repeated: {', '.join(repeated)}")
        if self._installed.exit_codes:
            self.problems.append("the installed worker exited")

    def _expect(self, problem, missing, timeout):
        """Wait until nothing is missing, or else record the problem. A test that has already failed waits less."""
        try:
            wait_until(lambda: not missing(), min(timeout, 10) if self.problems else timeout)
        except AssertionError:
            self.problems.append(f"{problem}: {', '.join(missing())}")

    def _use_remote_control(self, phase, reply_within_s):
        """Ask both workers at once, because an answer can take long."""

        def use(side):
            deadline = time.monotonic() + PING_WITHIN_S
            while time.monotonic() < deadline:
                if phase != "during":
                    side.replace_exited_worker()
                if side.revoke_and_ping(phase, reply_within_s):
                    return
            self.problems.append(f"the {side.name} worker did not answer the ping {phase!r}")

        with ThreadPoolExecutor() as threads:
            list(threads.map(use, self._sides))

    def _unfinished_durable_calls(self):
        return [call for call in self._installed.unfinished_rows() if call in self._installed.calls]

    def _lost(self):
        """Return every call that `install` has not delivered, and say if Celery has.

        In most outages, the plain worker exits or its tasks fail. A comparison alone would then accept any loss.
        """
        for side in self._sides:
            side.replace_exited_worker()
        lost = self._installed.undelivered(self._installed.calls)
        delivered_by_celery = set(self._plain.calls) - set(self._plain.undelivered(lost))
        return [f"{call} (Celery delivers it)" if call in delivered_by_celery else call for call in lost]

    def _repeated(self):
        plain = self._plain.runs()
        return [call for call, runs in self._installed.runs().items() if runs > max(plain[call], self._most_runs(call))]

    def _most_runs(self, call):
        is_durable = call.startswith(DURABLE) and not call.endswith((".first", ".second"))
        if is_durable or not call.removeprefix(f"{DURABLE}.").startswith("during."):
            return 1
        if not self._case.replies:
            return MOST_RUNS_WITHOUT_REPLIES
        if self._case.is_outage and call.endswith(LATE_ACK):  # Its message returns if the acknowledgement fails.
            return 2
        return 1

    def report(self):
        plain = self._plain.outcomes()
        installed = self._installed.outcomes()
        rows = [("runs and result of", "plain", "installed")]
        rows += [(call, plain.get(call, ""), installed.get(call, "")) for call in {**installed, **plain}]
        rows.append(("exit codes", self._plain.exit_codes, self._installed.exit_codes))
        table = [f"{call:28}{first!s:14}{second!s}" for call, first, second in rows]
        return "\n".join([*self.problems, *table, f"The workers' logs are in {self._plain.folder.parent}/*/*.log"])
