"""Patches of redis-py's connections, which keep a worker from waiting for a silent Redis."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.tasks.sending.broker import ping_redis

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


def redis_error(errors: Sequence[type[Exception]], name: str) -> type[Exception]:
    """Return one of redis-py's classes among a transport's connection errors. Only kombu imports that package."""
    return next(error for error in errors if error.__name__ == name and error.__module__ == "redis.exceptions")


class GuardedSocket:
    """Mixed into redis-py's connection. These are its methods that wait."""

    guarded_channel: Any
    is_polled: bool
    disconnect: Callable[[], None]
    can_read: Callable[[], bool]
    _sock: Any
    _silences_seen = 0

    def connect(self, *args: Any, **options: Any) -> Any:
        """The pool calls this whenever it lends the connection. Each dead socket in it would cost another timeout."""
        self._refuse_if_silent()
        count = self.guarded_channel.silence.count
        if self._sock is not None and self._silences_seen != count and not self.is_polled:
            self.disconnect()
        self._silences_seen = count
        return self._watch(partial(super().connect, *args, **options))  # type: ignore[misc]

    def send_packed_command(self, *args: Any, **options: Any) -> Any:
        """Send a command, unless this thread must leave the broker alone."""
        self._refuse_if_silent()
        return self._watch(partial(super().send_packed_command, *args, **options))  # type: ignore[misc]

    def read_response(self, *args: Any, **options: Any) -> Any:
        """Closing a channel reads the reply to its last request for a message."""
        if self.is_polled and self.guarded_channel.silence.must_not_wait() and not self.can_read():
            raise self._refusal()
        return self._watch(partial(super().read_response, *args, **options))  # type: ignore[misc]

    def _watch(self, call: Callable[[], Any]) -> Any:
        return self.guarded_channel.silence.watch(call, partial(ping_redis, self.guarded_channel))

    def _refuse_if_silent(self) -> None:
        """An open polled socket is exempt, because kombu records a request on it before it sends that."""
        if self.guarded_channel.silence.must_not_wait() and not (self.is_polled and self._sock is not None):
            raise self._refusal()

    def _refusal(self) -> Exception:
        return redis_error(self.guarded_channel.connection_errors, "ConnectionError")("the broker does not answer")
