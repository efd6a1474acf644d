"""The faults that applications cause. Each function returns when its fault is over."""

from contextlib import contextmanager
from functools import partial
from itertools import count

from tests.chaos.bystanders.calls import Caller, Request
from tests.chaos.bystanders.tasks import FRAGILE_EVENT, SECOND_QUEUE, crash_label, member_labels
from tests.chaos.bystanders.transactions import Sender
from tests.chaos.bystanders.trickle import FAULTY_TENANT
from tests.oracle.bystander_checks import Call, Period

BULK_TENANT = "bulk"

_STARTS_WITHIN_S = 45
_FINISHES_WITHIN_S = 45
_FAN_OUT_WITHIN_S = 300
_TRANSACTIONS_END_WITHIN_S = 120
"""MongoDB aborts a transaction after 60 s, and looks for such transactions every 30 s."""
_CRASHING_EVENTS = 5
_RESULTS_END_IN_S = 3


class Faults:
    """`deployment` starts senders and upgrades the schema.

    Its `start_sender(sender)` returns an object with the methods `kill`, `freeze(seconds)` and `has_ended`. A sender
    has ended when its process and its transactions have.
    """

    def __init__(self, environment, deployment):
        self._environment = environment
        self._deployment = deployment
        self._numbers = count()
        self._actions = {
            "kill-sender": partial(self._kill_sender, "every kind"),
            "freeze-sender": partial(self._freeze_sender, "every kind"),
            "time-out-sender": partial(self._time_out_sender, "every kind"),
            "kill-old-sender": partial(self._kill_sender, "locks of 0.4.0"),
            "freeze-old-sender": partial(self._freeze_sender, "locks of 0.4.0"),
            "time-out-old-sender": partial(self._time_out_sender, "locks of 0.4.0"),
            "long-transaction": self._long_transaction,
            "upgrade": self._upgrade,
            "large-results": self._large_results,
            "large-arguments": self._large_arguments,
            "fan-out-in-own-tenant": partial(self._fan_out, BULK_TENANT, "celery"),
            "fan-out-in-own-queue": partial(self._fan_out, FAULTY_TENANT, SECOND_QUEUE),
            "crashing-subscriber": self._crashing_subscriber,
        }

    def inject(self, fault, seconds):
        """Inject a fault, and record its period. The time of a fault with a fixed amount of work is only a minimum."""
        environment = self._environment
        name = f"{fault}-{next(self._numbers)}"
        since = environment.now()
        try:
            self._actions[fault](name, fault, seconds)
            environment.sleep(max(0.0, since + seconds - environment.now()))
        finally:
            environment.record(Period(fault, since, environment.now()))

    # Open transactions

    def _kill_sender(self, requests, name, fault, seconds):
        sender = Sender(name=name, fault=fault, requests=requests, holds_s=seconds, commits=False)
        with self._sending(sender) as process, self._other_work(name, fault):
            process.kill()
            self._await_end(process)

    def _freeze_sender(self, requests, name, fault, seconds):
        sender = Sender(name=name, fault=fault, requests=requests, holds_s=seconds, commits=True)
        with self._sending(sender) as process, self._other_work(name, fault):
            process.freeze(seconds)
            self._await_end(process)

    def _time_out_sender(self, requests, name, fault, seconds):
        sender = Sender(name=name, fault=fault, requests=requests, holds_s=seconds, commits=False)
        with self._sending(sender) as process, self._other_work(name, fault):
            self._await_end(process)

    def _long_transaction(self, name, fault, seconds):
        caller = Caller(self._environment, name, FAULTY_TENANT, fault)
        signature = self._environment.tasks.close_books.si(name, fault, seconds)
        caller.send(Request(signature.apply_async, [Call(label=name, fault=fault)]))
        self._await_start(name)
        self._environment.sleep(1)  # It makes its calls first.
        with self._other_work(name, fault):
            self._environment.sleep(seconds)

    def _upgrade(self, name, fault, seconds):
        self._deployment.forget_newest_schema_steps()
        sender = Sender(name=name, fault=fault, requests="one call", holds_s=seconds, commits=True)
        with self._sending(sender) as process:
            self._deployment.apply_schema()
            self._await_end(process)

    @contextmanager
    def _sending(self, sender):
        """Yield a sender's process once its transactions are open."""
        process = self._deployment.start_sender(sender)
        self._await_start(sender.name)
        yield process
        caller = Caller(self._environment, sender.name, FAULTY_TENANT, sender.fault)
        caller.send(caller.unschedule())

    @contextmanager
    def _other_work(self, key, fault):
        """Keep sending work with the fault's own keys. Each kind has a thread, because its calls may be blocked."""
        environment = self._environment
        caller = Caller(environment, f"{key} other", FAULTY_TENANT, fault, key)
        is_over = False

        def repeat(build):
            while not is_over:
                caller.send(build())
                environment.sleep(2 * environment.sizes.pace_s)

        def send_many_chains():
            for _ in range(environment.sizes.chains_into_key):
                caller.send(caller.chain())

        builders = [caller.ordered, caller.unique, caller.debounced, caller.ordered_unique, caller.publish]
        builders += [caller.chosen_id, caller.other_signal, caller.chain, partial(caller.chain, "unique")]
        threads = [environment.start_thread(partial(repeat, build)) for build in builders]
        threads.append(environment.start_thread(send_many_chains))
        try:
            yield
        finally:
            is_over = True
        environment.wait_until(lambda: not any(one.is_alive() for one in threads), _FINISHES_WITHIN_S, "calls return")

    # Heavy work

    def _large_results(self, name, fault, _seconds):
        """The first tasks end together. Every second follow-on task receives the result as its argument."""
        tasks = self._environment.tasks
        caller = Caller(self._environment, name, FAULTY_TENANT, fault)
        ends_at = self._environment.now() + _RESULTS_END_IN_S
        for number in range(self._environment.sizes.large_results):
            first = caller.call("download")
            second = caller.call("follow-on", after=first.label)
            follow_on = tasks.consume.s(second.label) if number % 2 else tasks.consume.si("", second.label)
            chain = tasks.download.si(first.label, ends_at).set(queue=SECOND_QUEUE) | follow_on.set(queue=SECOND_QUEUE)
            caller.send(Request(chain.apply_async, [first, second]))
        self._await_work(fault, _FINISHES_WITHIN_S)

    def _large_arguments(self, name, fault, _seconds):
        environment = self._environment
        caller = Caller(environment, name, FAULTY_TENANT, fault)
        data = "x" * environment.sizes.argument_bytes
        for number in range(environment.sizes.large_arguments):
            call = caller.call("upload")
            signature = environment.tasks.consume.si(data, call.label)
            send = caller.commit if number % 2 else caller.send
            send(Request(signature.apply_async, [call]))
        self._await_work(fault, _FINISHES_WITHIN_S)

    def _fan_out(self, tenant, queue, name, fault, _seconds):
        """One tenant's queue is served in order, so the fan-out shares its queue or its tenant with bystanders."""
        environment = self._environment
        caller = Caller(environment, name, tenant, fault)
        labels = [name, *member_labels(name, environment.sizes.fan_out)]
        calls = [Call(label=label, fault=fault) for label in labels]
        caller.send(Request(environment.tasks.fan_out.si(name, queue).apply_async, calls))
        self._await_work(fault, _FAN_OUT_WITHIN_S)

    def _crashing_subscriber(self, name, _fault, seconds):
        """The other subscriber of the same events is a bystander."""
        caller = Caller(self._environment, f"bystander {name}", FAULTY_TENANT)
        for _ in range(_CRASHING_EVENTS):
            caller.send(caller.publish(FRAGILE_EVENT))
            self._environment.sleep(seconds / _CRASHING_EVENTS)
        self._await_start(crash_label(f"{caller.key}-subject"))

    # Waiting

    def _await_start(self, label):
        history = self._environment.history
        self._environment.wait_until(lambda: history().starts.get(label), _STARTS_WITHIN_S, f"{label} starts")

    def _await_end(self, process):
        self._environment.wait_until(process.has_ended, _TRANSACTIONS_END_WITHIN_S, "the sender's transactions end")

    def _await_work(self, fault, within_s):
        environment = self._environment
        waiting = environment.history().unfinished(fault)

        def is_finished():
            history = environment.history()
            while waiting and history.has_finished(waiting[-1]):
                waiting.pop()
            return not waiting

        environment.wait_until(is_finished, within_s, f"the work of {fault} finishes")
