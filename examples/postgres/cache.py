"""Keep the ids of a table's live rows in a SQLite file: `python -m examples.postgres.cache NAME FILE`."""

import sqlite3
import sys

from outbox_core import LifecycleConsumer, Observation, Outbox, Reconciliation, observer


def main(name: str, file: str) -> None:
    cache = sqlite3.connect(file)
    cache.execute("CREATE TABLE IF NOT EXISTS live (id INTEGER PRIMARY KEY)")

    def rebuild(current: Reconciliation) -> None:
        with cache:
            cache.execute("DELETE FROM live")
            cache.executemany("INSERT INTO live VALUES (?)", ((row_id,) for row_id in current.ids))

    @observer(name, start="latest", reconcile=rebuild, idempotent=True)
    def follow(observation: Observation) -> None:
        with cache:
            if observation.event.event_type == "task:deleted":
                cache.execute("DELETE FROM live WHERE id = ?", [observation.event.task_id])
            else:
                cache.execute("INSERT OR IGNORE INTO live VALUES (?)", [observation.event.task_id])

    LifecycleConsumer(Outbox.from_settings(), "acme", name).run()


if __name__ == "__main__":
    main(*sys.argv[1:])
