"""A proxy that fails for chosen addresses."""

import select
import socket
from contextlib import suppress
from socketserver import BaseRequestHandler

FIRST, SECOND = "127.0.0.2", "127.0.0.1"
TUNNEL = b"HTTP/1.1 200 OK\r\n\r\n"


class Gateway(BaseRequestHandler):
    """A proxy. For an address in `server.faults`, it calls that function, and continues only if it returns True."""

    def handle(self):
        address, _, port = self.request.recv(4096).split()[1].decode().partition(":")
        self.server.requests.append(address)
        with suppress(OSError):
            if self.server.faults.get(address, lambda _: True)(self.request):
                self.request.sendall(TUNNEL)
                self.relay(int(port))

    def relay(self, port):
        with socket.create_connection((SECOND, port)) as upstream:
            peers = {self.request: upstream, upstream: self.request}
            while True:
                source = select.select(list(peers), [], [])[0][0]
                if not (data := source.recv(65536)):
                    return
                peers[source].sendall(data)
