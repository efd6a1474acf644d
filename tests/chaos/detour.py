"""Connect a worker to MongoDB through its own proxies. Load it with `celery worker --include`.

A driver connects to the addresses in the replica set's configuration, whatever its URL says. So this module changes
their ports when they are resolved. CHAOS_DETOUR is a JSON list of [member's port, proxy's port] pairs.
"""

import json
import os
import socket

_PORTS = dict(json.loads(os.environ["CHAOS_DETOUR"]))
_resolve = socket.getaddrinfo


def _resolve_to_proxy(host, port, *args, **kwargs):
    return _resolve(host, _PORTS.get(port, port), *args, **kwargs)


socket.getaddrinfo = _resolve_to_proxy
