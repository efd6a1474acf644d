"""The `outbox` command, also available as `celery -A tasks outbox`.

Every Celery process imports this package as a plugin, so commands are imported lazily.
"""

from outbox_core.cli.group import main, outbox

__all__ = ["main", "outbox"]
