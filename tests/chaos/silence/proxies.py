"""Proxies that go silent, as a network that drops packets does."""

import asyncio
import json
import math
import time
from contextlib import ExitStack, contextmanager, suppress
from urllib.parse import urlsplit

from tests.cluster.proxy import Proxy, Side

EVERY_CONNECTION = b""

_CHUNK_BYTES = 65_536
_JUST_AFTER_S = 1
_CLOSE_DELAY_S = 20
"""How long after a silence a server learns that a client has given up its connection. TCP retransmits with backoff."""


class SilentProxy(Proxy):
    """Forwards any protocol. During a silence it holds all data and every close, and delivers them afterwards."""

    def __init__(self, thread, target_port):
        self._silence_ended_at = -math.inf
        super().__init__(thread, lambda: target_port)

    @contextmanager
    def silent(self, *, resets=False):
        """With `resets`, the clients lose their connections at the end, while the server still holds them."""
        with self.hanging(EVERY_CONNECTION):
            try:
                yield
            finally:
                if resets:
                    self._thread.wait_for(self._reset_clients())
                self._silence_ended_at = time.monotonic()

    async def _reset_clients(self):
        for connection in self._connections:
            connection.client.transport.abort()

    async def _pump(self, connection, reader, writer, side):
        with suppress(OSError):
            while data := await reader.read(_CHUNK_BYTES):
                await self._wait(connection)
                writer.write(data)
                await writer.drain()
        await self._wait(connection)
        client_has_left = side is Side.REQUEST or connection.client.is_closing()
        if client_has_left and time.monotonic() < self._silence_ended_at + _JUST_AFTER_S:
            await asyncio.sleep(_CLOSE_DELAY_S)
        connection.abort()


class Links:
    """The proxies between one process and the servers. `variables` make the process use them."""

    def __init__(self, thread, *, broker_url, postgres_url, mongo_ports=()):
        self.broker = SilentProxy(thread, urlsplit(broker_url).port)
        self.postgres = SilentProxy(thread, urlsplit(postgres_url).port)
        self.mongo = [SilentProxy(thread, port) for port in mongo_ports]
        detours = [[port, proxy.port] for port, proxy in zip(mongo_ports, self.mongo, strict=True)]
        self.variables = {
            "CHAOS_BROKER_URL": _through(self.broker, broker_url),
            "OUTBOX_POSTGRES_URL": _through(self.postgres, postgres_url),
            "CHAOS_DETOUR": json.dumps(detours),
        }

    @property
    def proxies(self):
        return [self.broker, self.postgres, *self.mongo]

    def close(self):
        for proxy in self.proxies:
            proxy.close()


@contextmanager
def silenced(proxies, *, resets=False):
    with ExitStack() as stack:
        for proxy in proxies:
            stack.enter_context(proxy.silent(resets=resets))
        yield


def _through(proxy, url):
    return url.replace(f":{urlsplit(url).port}", f":{proxy.port}", 1)
