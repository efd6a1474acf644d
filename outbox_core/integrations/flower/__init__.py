"""The Outbox tab in Flower. It reads and changes the outbox only through the public API."""

from __future__ import annotations

import sys
from functools import wraps
from typing import Any


def extend_flower() -> None:
    """If this process has imported Flower, give the tab to any Flower whose app has an outbox. Idempotent.

    Flower has no plug-in interface, and its configuration file belongs to the user.
    """
    flower = getattr(sys.modules.get("flower.app"), "Flower", None)
    if flower is None or hasattr(flower, "outbox_tab"):
        return
    original = flower.__init__

    @wraps(original)
    def create(self: Any, *args: Any, **options: Any) -> None:
        original(self, *args, **options)
        if hasattr(self.capp, "outbox"):
            from outbox_core.integrations.flower.routes import add_tab  # noqa: PLC0415 - every celery command imports Flower

            add_tab(self)

    flower.__init__, flower.outbox_tab = create, None
