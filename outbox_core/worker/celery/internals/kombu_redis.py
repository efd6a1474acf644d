"""Patches and private names of kombu's Redis transport."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from celery.worker.consumer import Control
from kombu.transport import virtual

from outbox_core.worker.celery.internals.redis_py import GuardedSocket

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from outbox_core.worker.celery.silence import BrokerSilence
    from outbox_core.worker.celery.unacked import UnackedWrites

_REDIS_TIMEOUT_S = 3


def guard_redis_connection(
    connection: Any, silence_of: Callable[[], BrokerSilence], before_poll: Callable[[], None]
) -> None:
    """Give an unopened connection to Redis default timeouts, and make its calls through its server's silence.

    Publishing is not retried on it, because Celery retries heartbeats and replies without a limit, in the event loop.
    """
    connection.create_transport = partial(_guarded_transport, connection.create_transport, silence_of, before_poll)
    connection.ensure = lambda _owner, function, *_args, **_policy: function


def guard_redis_replies(consumer: Any) -> None:
    """Reply to remote control on the connection that received the command. The app's pool has no timeouts."""
    for step in consumer.steps:
        if isinstance(step, Control):
            step.box.node.reply = partial(_reply, step.box.node)


def _reply(node: Any, data: Any, exchange: str, routing_key: str, ticket: str, **_options: Any) -> None:
    channel = node.channel
    publish = partial(node.mailbox._publish_reply, serializer=node.mailbox.serializer)
    channel.silence.call_or_skip(
        publish, data, exchange, routing_key, ticket, channel, channel.Producer(auto_declare=False)
    )


def _guarded_transport(
    create: Callable[[], Any], silence_of: Callable[[], BrokerSilence], before_poll: Callable[[], None]
) -> Any:
    transport = create()
    silence = silence_of()
    base = transport.Channel
    qos = type("QoS", (_GuardedQoS, base.QoS), {})
    members = {"silence": silence, "QoS": qos, "connection_errors": transport.connection_errors}
    transport.Channel = type(base.__name__, (_GuardedChannel, base), members)
    poller = transport.cycle
    poller._channels = _PolledChannels(silence)
    poller.on_poll_start = partial(silence.call_or_skip, poller.on_poll_start)  # Its error would end the connection.
    poller.on_poll_start = partial(_call_after, before_poll, poller.on_poll_start)
    poller.get = partial(_call_after, before_poll, poller.get)
    return transport


def _call_after(first: Callable[[], None], call: Callable[..., Any], *args: Any, **options: Any) -> Any:
    first()
    return call(*args, **options)


class _PolledChannels(set[Any]):
    """Kombu's poller asks these for messages and runs its timers on them. It sees none during a silence."""

    def __init__(self, silence: BrokerSilence) -> None:
        super().__init__()
        self._silence = silence

    def __iter__(self) -> Iterator[Any]:
        return iter(()) if self._silence.is_silent else super().__iter__()


class _GuardedQoS:
    """Mixed into kombu's record of unacknowledged messages, which it keeps in Redis."""

    def __init__(self, channel: Any, *args: Any, **options: Any) -> None:
        super().__init__(channel, *args, **options)  # type: ignore[call-arg]
        self._writes: UnackedWrites = channel.silence.unacked_writes()

    def can_consume(self) -> bool:
        return not self._writes.has_refused_message() and super().can_consume()  # type: ignore[misc]

    def append(self, message: Any, delivery_tag: str) -> None:
        self._writes.add(delivery_tag, partial(super().append, message, delivery_tag), message)  # type: ignore[misc]

    def ack(self, delivery_tag: str) -> None:
        """The message is forgotten at once, so that closing the channel does not put it back into its queue."""
        virtual.QoS.ack(self, delivery_tag)  # type: ignore[no-untyped-call, arg-type]
        self._writes.remove(delivery_tag, partial(super().ack, delivery_tag))  # type: ignore[misc]

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:  # noqa: FBT001, FBT002 - kombu's signature
        if requeue:
            self._writes.requeue(delivery_tag, partial(super().reject, delivery_tag, requeue))  # type: ignore[misc]
        else:
            self.ack(delivery_tag)


class _GuardedChannel:
    """Mixed into kombu's Redis channel."""

    silence: BrokerSilence
    connection: Any
    connection_errors: Sequence[type[Exception]]
    _last_pool: Any

    def _put_fanout(self, *args: Any, **options: Any) -> None:
        """Drop an event during a silence. Celery would keep every event that fails in memory."""
        self.silence.call_or_skip(super()._put_fanout, *args, **options)  # type: ignore[misc]

    def _get_pool(self, asynchronous: bool = False) -> Any:  # noqa: FBT001, FBT002 - kombu's signature
        """Return a pool of connections. A closed channel reuses its last one, for the tasks that are still running."""
        if asynchronous:
            return super()._get_pool(asynchronous)  # type: ignore[misc]
        if self.connection is not None and self.connection.client is not None:
            self._last_pool = super()._get_pool()  # type: ignore[misc]
        return self._last_pool

    def _connparams(self, asynchronous: bool = False) -> dict[str, Any]:  # noqa: FBT001, FBT002 - kombu's signature
        """Return the options of redis-py's connections. Those that are `asynchronous` wait for messages."""
        params: dict[str, Any] = super()._connparams(asynchronous)  # type: ignore[misc]
        held_s = getattr(self, "brpop_timeout", 1) if asynchronous else 0  # Redis holds a request for a message.
        defaults = {"socket_timeout": _REDIS_TIMEOUT_S + (held_s or 0), "socket_connect_timeout": _REDIS_TIMEOUT_S}
        if params.get("socket_timeout"):  # It is also redis-py's default for connecting.
            defaults["socket_connect_timeout"] = params["socket_timeout"]
        for name, seconds in defaults.items():
            if name in params and params[name] is None:
                params[name] = seconds
        base = params["connection_class"]
        members = {"guarded_channel": self, "is_polled": asynchronous}
        params["connection_class"] = type(base.__name__, (GuardedSocket, base), members)
        return params


class RedisChannelHooks:
    """Mixed into kombu's Redis channels. It gives public names to two of their methods."""

    def read_entry(self, read: Callable[[], bool]) -> bool:
        """Call `read`, which delivers the next entry of a queue."""
        raise NotImplementedError

    def before_connecting(self) -> None:
        """Prepare to open a connection."""
        raise NotImplementedError

    def _brpop_read(self, **options: Any) -> bool:
        return self.read_entry(partial(super()._brpop_read, **options))  # type: ignore[misc]

    def _connparams(self, *args: Any, **options: Any) -> Any:
        self.before_connecting()
        return super()._connparams(*args, **options)  # type: ignore[misc]
