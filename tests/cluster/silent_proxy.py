"""A TCP proxy for any protocol, which can accept connections and data without passing anything on."""

import socket
import threading
from contextlib import ExitStack, contextmanager, suppress

from outbox_core.dev.servers import HOST


class SilentProxy:
    def __init__(self, target):
        """`target` is a host and port, or the path of a Unix socket."""
        self._target = target
        self._is_passing = threading.Event()
        self._is_passing.set()
        self._sockets = ExitStack()
        self._listener = socket.create_server((HOST, 0))
        self.port = self._listener.getsockname()[1]
        self._accepting = threading.Thread(target=self._accept, daemon=True)
        self._accepting.start()

    @contextmanager
    def hanging(self):
        self._is_passing.clear()
        try:
            yield
        finally:
            self._is_passing.set()

    def close(self):
        _end(self._listener)
        self._accepting.join()
        self._sockets.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                server = socket.socket(socket.AF_UNIX if isinstance(self._target, str) else socket.AF_INET)
                self._sockets.callback(_end, client)
                self._sockets.callback(_end, server)
                server.connect(self._target)
                for ends in ((client, server), (server, client)):
                    threading.Thread(target=self._pass_on, args=ends, daemon=True).start()

    def _pass_on(self, source, target):
        with suppress(OSError):
            while data := source.recv(65_536):
                self._is_passing.wait()
                target.sendall(data)
        self._is_passing.wait()
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


def _end(opened):
    with suppress(OSError):
        opened.shutdown(socket.SHUT_RDWR)
    opened.close()
