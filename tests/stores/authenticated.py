"""MongoDB with access control."""

from outbox_core.dev import EmbeddedMongo
from outbox_core.dev.servers import START_WITHIN


class AuthenticatedMongo(EmbeddedMongo):
    """Restarts an initiated replica set with access control."""

    def _prepare(self):
        key = self.folder / "key"
        key.write_text("abcdefgh")
        key.chmod(0o600)
        self.log.unlink()
        return [*super()._prepare(), "--keyFile", str(key), "--setParameter", "enableTestCommands=1"]

    def _await_ready(self, process):
        process.await_ready(lambda: b"writes are now permitted" in self.log.read_bytes(), START_WITHIN)
