"""`everyday_app` with workers that record no statistics of tasks, as a baseline for their cost."""

from __future__ import annotations

from benchmarks.everyday_app import app, main
from outbox_core.engine.settle import held

__all__ = ["app"]

held._timing = lambda *_: None  # noqa: SLF001 - a successful run without times is not recorded

if __name__ == "__main__":
    main()
