"""A TCP relay whose connections can go silent."""

import select
import socket
import threading
import time
from collections import deque
from contextlib import contextmanager, suppress

CHUNK_BYTES = 65_536


class Relay:
    """Forwards connections to a port. After `silence`, the existing ones stay open and carry nothing."""

    def __init__(self, port):
        self._port = port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets = []
        self._silent = set()
        self._open = threading.Event()
        self._open.set()
        self._allowance = 0
        self._reply_delay_s = 0
        self._bytes_per_s = None
        self.limited_bytes = 0
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.url = f"redis://{self.address}/0"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with suppress(OSError):
            while True:
                pair = (self._listener.accept()[0], socket.create_connection(("127.0.0.1", self._port)))
                self._sockets += pair
                client, server = pair
                threading.Thread(target=self._copy, args=(client, server, self._requests(client)), daemon=True).start()
                threading.Thread(target=self._copy, args=(server, client, self._replies(server)), daemon=True).start()

    def _requests(self, client):
        while data := client.recv(CHUNK_BYTES):
            if self._bytes_per_s:  # A large buffer would take a whole message at once, which a narrow link does not.
                client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * CHUNK_BYTES)
            yield data

    def _replies(self, server):
        """Yield each reply when it is due. Reading continues meanwhile, so that the delays do not add up."""
        delayed = deque()
        while True:
            while delayed:
                due_at, data = delayed[0]
                remaining_s = due_at - time.monotonic()
                if remaining_s > 0 and select.select([server], [], [], remaining_s)[0]:
                    break
                delayed.popleft()
                yield data
            if not (data := server.recv(CHUNK_BYTES)):
                break
            delayed.append((time.monotonic() + self._reply_delay_s, data))
        for due_at, data in delayed:
            time.sleep(max(0, due_at - time.monotonic()))
            yield data

    def _copy(self, source, target, chunks):
        with suppress(OSError, ValueError):  # `select` raises ValueError for a closed socket.
            for data in chunks:
                if source in self._silent:
                    break
                if bytes_per_s := self._bytes_per_s:
                    time.sleep(len(data) / bytes_per_s)
                    self.limited_bytes += len(data)
                target.sendall(self._hold(data, target))
            self._open.wait()
            if source not in self._silent:
                target.shutdown(socket.SHUT_RDWR)

    def _hold(self, data, target):
        """Wait for the end of a pause, and return what has not been sent."""
        while data and not self._open.is_set():
            allowed = min(self._allowance, len(data))
            self._allowance -= allowed
            target.sendall(data[:allowed])
            data = data[allowed:]
            if data:
                self._open.wait()
        return data

    @contextmanager
    def paused(self, after_bytes=0):
        """Hold what all connections carry, including new ones, until the block ends."""
        self._allowance = after_bytes
        self._open.clear()
        try:
            yield
        finally:
            self._open.set()

    @contextmanager
    def slowed(self, *, reply_delay_s=0, bytes_per_s=None):
        """Delay everything that the server sends, or limit each connection's rate in both directions."""
        self._reply_delay_s = reply_delay_s
        self._bytes_per_s = bytes_per_s
        try:
            yield
        finally:
            self._reply_delay_s = 0
            self._bytes_per_s = None

    def silence(self, ports=None):
        """`ports` selects connections by the client port that the server sees."""
        for pair in zip(self._sockets[::2], self._sockets[1::2], strict=True):
            if ports is None or pair[1].getsockname()[1] in ports:
                self._silent.update(pair)

    def disconnect(self, *, only_clients=False):
        for one in self._sockets[:: 2 if only_clients else 1]:
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)

    def disconnect_silenced(self):
        for one in self._silent:
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)

    def close(self):
        for one in (self._listener, *self._sockets):
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
            one.close()
