"""`outbox.ask`: send a signal, and wait for the workflow's reply. All open asks of a process are read together.

A workflow records the `Answer` if it has asked outside its steps; see `workflows/sent.py`.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NoReturn, Self

from outbox_core.common.ids import Id, as_id, task_key
from outbox_core.common.limits import as_duration
from outbox_core.common.times import real_monotonic
from outbox_core.engine.keys.unique import unique_of
from outbox_core.engine.model.states import State
from outbox_core.engine.run.event_loop import in_event_loop
from outbox_core.errors import (
    AskRefusedError,
    CallEndedError,
    DefinitiveError,
    EffectNotFoundError,
    InvalidInputError,
    NoReplyYetError,
    TransientError,
)
from outbox_core.tasks import framework
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.display import name_mask
from outbox_core.tasks.result_polling import Fetched, Needs, UsualDelay, poller_of
from outbox_core.tasks.sending.joining import transaction_of
from outbox_core.tasks.sending.outgoing import Outgoing, is_made_by_task, send_once
from outbox_core.tasks.signals.api import Asking, SignalMethods
from outbox_core.tasks.signals.delivering import ended_error, find_recipient
from outbox_core.tasks.signals.routes import reroute, route_key
from outbox_core.tasks.signals.targets import Signature, target_of

if TYPE_CHECKING:
    from concurrent.futures import Future

    from outbox_core.common.limits import Duration

_RECORDED_CHARS = 10_000
_NOT_YET = "has not replied yet"
_FAILED = "has failed, and replies only if it is retried"

_first_poll = UsualDelay()
"""A busy entity replies within a few milliseconds. The threads of a process share this estimate without a lock."""
_LONGEST_POLL_S = 0.5
_POLLS_PER_AGE = 4


@dataclass
class Answer:
    """It is filled in after the signal has been sent, as a batch stores its calls after they have been made."""

    signal_id: str
    reply: str = ""
    """The stored text of the reply, if one has come."""
    refusal: Exception | None = None
    """The error with which the `ask` has ended, unless it is transient."""
    has_ended: bool = False

    def as_record(self) -> list[str]:
        """Return the signal's id and the reply. A long reply is left out, and later runs read it again by that id."""
        return [self.signal_id, self.reply if len(self.reply) <= _RECORDED_CHARS else ""]


class AskMethods(SignalMethods):
    """Sends signals that are answered."""

    def ask(
        self,
        task_id: Id | Signature,
        name: str,
        value: object = None,
        *,
        timeout: Duration = 30,
        signal_id: Id | None = None,
        tenant: Id | None = None,
    ) -> Any:
        """Send a signal like `signal`, and return the value of `self.step.reply`.

        Raises AskRefusedError, CallEndedError or NoReplyYetError. It cannot be used in a transaction.
        """
        with _Question(self, task_id, timeout, signal_id, tenant) as question:
            if in_event_loop():
                self._settle_in_test()  # If the test kit refuses this call, no signal has been sent.
            answer = question.send(name, value)
            if self._settle_in_test():
                question.stop_waiting()
            while not answer.reply:
                with suppress(TransientError):
                    answer.reply = question.look().result()
                question.require_time()
            return _value_of(answer.reply)

    async def aask(
        self,
        task_id: Id | Signature,
        name: str,
        value: object = None,
        *,
        timeout: Duration = 30,  # noqa: ASYNC109 - its error says how to ask again
        signal_id: Id | None = None,
        tenant: Id | None = None,
    ) -> Any:
        """Like `ask`, without blocking the event loop. It occupies no thread."""
        with _Question(self, task_id, timeout, signal_id, tenant) as question:
            answer = await self._in_thread(lambda _session: question.send(name, value), None)
            if await self._asettle_in_test():
                question.stop_waiting()
            while not answer.reply:
                with suppress(TransientError):
                    answer.reply = await asyncio.wrap_future(question.look())
                question.require_time()
            return _value_of(answer.reply)


class _Question:
    """The signal of one `ask`, and the reads of its reply. The end of its block completes the answer."""

    def __init__(
        self, outbox: AskMethods, whom: Id | Signature, timeout: Duration, signal_id: Id | None, tenant: Id | None
    ) -> None:
        if transaction_of(None, outbox) is not None or framework.current().has_open_block():
            raise InvalidInputError("ask cannot be inside a transaction, because its signal would wait for the commit")
        self._outbox = outbox
        self._target = target = target_of(whom, tenant)
        self._has_chosen_id = signal_id is not None
        self._answer = Answer(outbox.runtime.entropy.token() if signal_id is None else as_id(signal_id))
        self._has_signal: bool | None = None
        self._tenant = (None if tenant is None else as_id(tenant)) if isinstance(target, str) else target.tenant_id
        self._task_id = target if isinstance(target, str) else ""
        """For an entity, the call that has the signal. It is "" while the signal waits in the entity's line."""
        self._is_found = False
        """Whether `_tenant` and `_task_id` are those of a stored call."""
        self._delivery_id = ""
        """The call in which the signal waits for the entity, if that is known."""
        self._left_by = ""
        """The entity's call that has ended without reading the signal, until the signal has been found again."""
        self._asking = Asking(may_repeat=self._has_chosen_id or is_made_by_task())
        self._timeout_s = as_duration(timeout, "timeout").total_seconds()
        self._began_at = real_monotonic()
        self._name = ""
        self._state = _NOT_YET
        """What the error of a timeout says about the call."""
        self._needs = Needs()
        self._looks = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, DefinitiveError | AskRefusedError | NoReplyYetError):
            self._answer.refusal = error
        self._answer.has_ended = True

    @property
    def _signal_id(self) -> str:
        return self._answer.signal_id

    def send(self, name: str, value: object) -> Answer:
        """Send the signal, or else fill in the answer that an earlier run of the workflow has recorded."""
        outbox, target = self._outbox, self._target
        self._name = name

        def send_signal() -> Answer:
            self._has_signal = outbox._signal(target, name, value, self._signal_id, self._tenant, asking=self._asking)  # noqa: SLF001 - not for applications
            return self._answer

        self._refuse_own_call()
        whom = target if isinstance(target, str) else unique_of(target).key
        identity = (whom, self._tenant, self._signal_id if self._has_chosen_id else ["ask", value])
        if is_made_by_task():
            send_once(Outgoing(f"the signal {name!r}", lambda: identity, send_signal, self._restore, None))
        else:
            send_signal()
        if sent := self._asking.sending:
            self._delivery_id = sent.delivery_id
            if sent.task_id:
                self._follow(sent.tenant_id, sent.task_id)
        if self._has_signal is False:
            self._refuse()
        return self._answer

    def _follow(self, tenant_id: str, task_id: str) -> None:
        self._tenant, self._task_id, self._is_found = tenant_id, task_id, True
        self._needs.asked = {self._key}

    def _refuse(self) -> NoReturn:
        if isinstance(self._target, str):
            with suppress(EffectNotFoundError, TransientError):
                task = find_recipient(self._outbox.store, self._tenant, self._task_id, self._signal_id, None)
                if task.revoked and not task.has_signal:
                    raise ended_error(task)
        raise InvalidInputError(f"task {self._task_id} has had another signal with the id {self._signal_id!r}")

    def _restore(self, recorded: list[str] | bool | None) -> Answer:  # noqa: FBT001 - a recorded value
        if isinstance(recorded, list):
            self._answer.signal_id, self._answer.reply = recorded
        else:  # Release 0.9.0 has recorded only the result of `signal`.
            self._has_signal = recorded
        return self._answer

    def _refuse_own_call(self) -> None:
        attempt, target = current_attempt.get(), self._target
        if attempt is None or self._tenant not in {None, attempt.run.effect.tenant_id}:
            return
        own = attempt.run.effect
        task_id = target if isinstance(target, str) else attempt.run.store.effects.unique_task(unique_of(target).key)
        if task_id == own.task_id:
            raise InvalidInputError(f"task {own.name} cannot ask its own call, which could not reply while it waits")

    def _find(self, fetched: Fetched) -> None:
        """Look for the call that has the signal. Raises CallEndedError if the signal has become a failed call."""
        store, target = self._outbox.store, self._target
        if isinstance(target, str):
            with suppress(EffectNotFoundError):
                task = find_recipient(store, self._tenant, target, "", None)
                self._follow(task.tenant_id, task.task_id)
            return
        effects = store.tenant(target.tenant_id).effects
        key = route_key(target.tenant_id, unique_of(target).key, self._signal_id)
        if (route := fetched.values([key]).get(key)) and route.text != self._left_by:
            routed = effects.recipient(route.text, signal_id=self._signal_id)
            if routed and routed.holds_signal:
                self._follow(target.tenant_id, route.text)
                return
            if routed and routed.has_ended and (left := effects.left_signal(route.text, self._signal_id)):
                self._left_by, self._delivery_id = route.text, left
        if self._left_by and not self._delivery_id:
            self._delivery_id = effects.left_signal(self._left_by, self._signal_id)
        for delivery in fetched.tasks([self._delivery_id], target.tenant_id) if self._delivery_id else ():
            if delivery.state == State.FAILED:
                error = CallEndedError(
                    f"task {target.bot_id} has not read the signal; the failed call {delivery.task_id} has it"
                )
                # A cancelled call may have acted on a signal before it could store that it had read it.
                left_by = fetched.tasks([self._left_by], target.tenant_id) if self._left_by else ()
                error.was_delivered = any(task.was_cancelled for task in left_by)
                raise error

    @property
    def _key(self) -> tuple[str, str]:
        return task_key(self._tenant or "", self._task_id), self._signal_id

    def look(self) -> Future[str]:
        """Ask for the next read, which gives the stored reply, or "" if that may still come."""
        age_s = real_monotonic() - self._began_at
        pause_s = age_s / _POLLS_PER_AGE if self._looks else _first_poll.seconds
        pause_s = min(max(pause_s, UsualDelay.SHORTEST_S), _LONGEST_POLL_S, self._timeout_s - age_s)
        self._looks += 1
        return poller_of(self._outbox).submit(self._needs, self._read, pause_s)

    def _read(self, fetched: Fetched) -> str:
        if not self._is_found:
            self._find(fetched)
        if not self._is_found:
            return ""
        answer = fetched.answers([self._key])[self._key]
        if self._looks == 1:
            _first_poll.note(is_enough=bool(answer.reply))
        if not (answer.reply or answer.has_ended):
            self._state = _FAILED if answer.has_failed else self._waiting_state()
        if answer.reply or not answer.has_ended:
            return answer.reply
        ended = self._outbox.tenant(self._tenant or "").effects.recipient(self._task_id, signal_id=self._signal_id)
        if ended is not None and not answer.is_stored:  # It was found on the primary, as when it has just been relayed.
            return ""
        is_entity = not isinstance(self._target, str)
        if not is_entity or ended is None or ended.holds_signal or ended.revoked or ended.is_erased:
            how = "ended"
            if ended and (ended.was_cancelled or ended.is_undone):
                how = "been cancelled" if ended.was_cancelled else "failed"
            error = CallEndedError(f"task {self._task_id} has {how} without replying")
            # An entity's call is followed only if it has had the signal, which leaves it when it is cancelled.
            error.was_delivered = is_entity or ended is None or ended.has_signal or ended.is_erased
            raise error
        self._left_by, self._task_id, self._delivery_id, self._is_found = self._task_id, "", "", False
        return self._read(fetched)

    @property
    def _is_late(self) -> bool:
        return real_monotonic() - self._began_at >= self._timeout_s

    def _waiting_state(self) -> str:
        """Say what the call waits for, which reveals a misspelt name. That is read only once the timeout has passed."""
        if not self._is_late:
            return _NOT_YET
        effect_id, _signal_id = self._key
        task = self._outbox.tenant(self._tenant or "").effects.stored([effect_id]).get(effect_id)
        if task is None or not task.is_suspended:
            return _NOT_YET
        if task.open_wait and task.open_wait.held_at:
            return f"{_NOT_YET}, because its workflow has changed; see `outbox tasks show`"
        mask = name_mask(task)
        if task.awaited_signals and self._name not in task.awaited_signals:
            awaited = " or ".join(repr(mask(name)) for name in task.awaited_signals)
            return f"has not replied to {mask(self._name)!r}, and waits for the signal {awaited}"
        return f"{_NOT_YET}, and waits in step {mask(task.waits_for.partition(':')[2])!r}"

    def stop_waiting(self) -> None:
        """Look only once, because the test kit has run what is due, and no later reply can come."""
        self._timeout_s = 0

    def require_time(self) -> None:
        """Raise NoReplyYetError if the timeout has passed without a reply."""
        if not self._answer.reply and self._is_late:
            if not (isinstance(self._target, str) or self._asking.may_repeat) and self._task_id:
                with suppress(TransientError):  # The signal had no route, because nobody could repeat it so far.
                    reroute(self._outbox.store, self._target, self._signal_id, "", self._task_id)
            advice = f"to wait longer, ask again with signal_id={self._signal_id!r}"
            whom = self._target if isinstance(self._target, str) else self._task_id or self._target.bot_id
            error = NoReplyYetError(f"task {whom} {self._state}; {advice}")
            error.task_id = self._task_id
            error.signal_id = self._signal_id
            raise error


def _value_of(reply: str) -> Any:
    message = json.loads(reply)
    if message.get("is_error"):
        raise AskRefusedError(message["args"][0])
    return message["args"][0]
