"""What a request needs from the feeder that has created it."""

# ruff: noqa: D102 - `PoolFeeder` documents the members of its protocol

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.dispatch.dispatcher import Dispatcher
    from outbox_core.worker.celery.stopping import RunStopper


class RequestHost(Protocol):
    """The part of `PoolFeeder` that its requests, its receiver and its checks call."""

    consumer: Any
    dispatcher: Dispatcher
    stopper: RunStopper
    has_limits: bool
    has_processes: bool
    is_solo: bool

    @property
    def sends_events(self) -> bool: ...

    def is_stopping(self) -> bool: ...

    def requests(self) -> Sequence[Any]: ...

    def awaited_turn(self) -> int | None: ...

    def release(self, request: Any) -> None: ...

    def forget(self, request: Any, *, feed: bool = False) -> None: ...

    def submit_again(self, request: Any) -> None: ...

    def send_event(self, kind: str, task_id: str, **fields: Any) -> None: ...
