"""One worker process of DBOS."""

from __future__ import annotations

import threading

from app import launch

from benchmarks.peers.inside import announce

launch(listen=True)
announce()
threading.Event().wait()
