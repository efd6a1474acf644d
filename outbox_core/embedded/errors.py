"""Errors from embedded servers and supervised processes."""

from outbox_core.domain.errors import OutboxError


class EmbeddedServerError(OutboxError):
    """A program is missing, failed to start or exited unexpectedly."""
