"""The connections of one worker to MongoDB, which can be interrupted without affecting any other process."""

import json
from contextlib import ExitStack, contextmanager

import psutil

from tests.cluster.proxy import Proxy

_EVERY_CONNECTION = b""


class Route:
    """One proxy for each member. It connects to the member's own proxy, so that faults placed there still apply."""

    def __init__(self, thread, mongo):
        ports = [member.proxy.port for member in mongo.members]
        self._proxies = {port: Proxy(thread, lambda port=port: port) for port in ports}

    @property
    def variables(self):
        """The environment that `tests.chaos.detour` reads."""
        return {"CHAOS_DETOUR": json.dumps([[port, proxy.port] for port, proxy in self._proxies.items()])}

    def is_bypassed_by(self, pid):
        connections = psutil.Process(pid).net_connections("tcp")
        return any(one.raddr and one.raddr.port in self._proxies for one in connections)

    @contextmanager
    def partitioned(self, *, silently):
        """Close every connection, or `silently` hold all messages and deliver them afterwards."""
        with ExitStack() as faults:
            for proxy in self._proxies.values():
                interrupt = proxy.hanging if silently else proxy.turning_away
                faults.enter_context(interrupt(_EVERY_CONNECTION))
            yield

    def close(self):
        for proxy in self._proxies.values():
            proxy.close()
