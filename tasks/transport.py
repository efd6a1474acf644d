"""Redis transports that survive broker outages and malformed queue entries.

If the broker dies while a worker holds unacked messages, kombu restores them through a connection whose client is
already None, and the AttributeError crashes the worker. Raising ConnectionError makes it reconnect instead. A queue
entry that is not a message envelope would also crash the worker, so it is dropped.
"""

from __future__ import annotations

import logging
import ssl
from typing import TYPE_CHECKING, Any

import redis
from kombu.transport import redis as upstream
from kombu.transport.virtual import Message as UpstreamMessage

from outbox_core.worker.celery.internals.kombu import replace_transports
from outbox_core.worker.celery.internals.kombu_redis import RedisChannelHooks

if TYPE_CHECKING:
    from collections.abc import Callable

_logger = logging.getLogger(__name__)


class Message(UpstreamMessage):
    """A message that raises TypeError for invalid headers or properties, so that the channel drops it."""

    def __init__(self, payload: Any, channel: Any = None, **options: Any) -> None:  # noqa: ANN401 - kombu's own
        for name in ("headers", "properties"):
            if not isinstance(payload[name], dict):
                raise TypeError(f"{name}: {type(payload[name]).__name__}")
        super().__init__(payload, channel, **options)  # type: ignore[no-untyped-call]  # kombu's


class _ResilientChannelMixin(RedisChannelHooks):
    """Mixed into kombu's channels."""

    Message = Message  # kombu's extension point
    connection: Any

    def read_entry(self, read: Callable[[], bool]) -> bool:
        try:
            return read()
        except (KeyError, TypeError, ValueError) as error:
            _logger.warning("a malformed queue entry was dropped: %s", type(error).__name__)
            return True

    def before_connecting(self) -> None:
        if self.connection is None or self.connection.client is None:
            raise redis.exceptions.ConnectionError("the broker's connection was closed")


class _TLSConnection(redis.SSLConnection):
    def _connect(self) -> Any:  # noqa: ANN401 - redis-py's socket
        try:
            return super()._connect()  # type: ignore[no-untyped-call]  # redis-py's
        except ssl.SSLCertVerificationError as error:
            raise redis.exceptions.ConnectionError(
                f"the broker's TLS certificate was rejected ({error.verify_message}); add ?ssl_ca_certs=/path/ca.pem "
                "to the broker URL to trust a private CA, or ?ssl_cert_reqs=none to skip verification"
            ) from error


class Channel(_ResilientChannelMixin, upstream.Channel):
    """kombu's channel, which reports a closed connection as lost."""

    connection_class_ssl: Any = _TLSConnection


class SentinelChannel(_ResilientChannelMixin, upstream.SentinelChannel):
    """The Sentinel version of `Channel`."""


class Transport(upstream.Transport):
    """kombu's Redis transport, using `Channel`."""

    Channel = Channel  # type: ignore[mutable-override]  # kombu's extension point


class SentinelTransport(upstream.SentinelTransport):
    """The Sentinel version of `Transport`."""

    Channel = SentinelChannel  # type: ignore[mutable-override]  # as above


def register() -> None:
    """Replace kombu's Redis transports in this process. Idempotent."""
    transport = f"{__name__}:Transport"
    replace_transports({"redis": transport, "rediss": transport, "sentinel": f"{__name__}:SentinelTransport"})
