"""Redis as a Sentinel, and Redis with TLS."""

import subprocess

from outbox_core.dev import EmbeddedRedis
from outbox_core.dev.servers import START_WITHIN, port_is_open


class Sentinel(EmbeddedRedis):
    def _prepare(self):
        configuration = self.folder / "sentinel.conf"
        configuration.write_text("bind 127.0.0.1\n")
        return [super()._prepare()[0], str(configuration), "--sentinel"]


class TLSRedis(EmbeddedRedis):
    """Has a self-signed certificate for 127.0.0.1."""

    def _prepare(self):
        request = "req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=test"
        command = ["openssl", *request.split(), "-addext", "subjectAltName=IP:127.0.0.1"]
        subprocess.run(command, cwd=self.folder, check=True, capture_output=True)
        files = ["--tls-cert-file", str(self.folder / "cert"), "--tls-key-file", str(self.folder / "key")]
        return [*super()._prepare(), *files, "--tls-auth-clients", "no"]

    def _port_arguments(self, port):
        return ["--port", "0", "--tls-port", str(port)]

    def _await_ready(self, process):
        process.await_ready(lambda: port_is_open(self.port), START_WITHIN)
