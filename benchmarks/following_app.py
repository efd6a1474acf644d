"""A web process that follows all tenants, and prints the delay of each event."""

import threading
import time
from typing import Any

from outbox_core import Match, Outbox


def _note(event: dict[str, Any]) -> None:
    print("delay", event["type"], time.time() - event["data"]["at"], flush=True)


if __name__ == "__main__":
    with Outbox.from_settings().follow_events(Match(), _note, on_gap=lambda: print("on_gap", flush=True)):
        print("following", flush=True)
        threading.Event().wait()
