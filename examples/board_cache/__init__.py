"""A standalone board cache that follows deletions and restores and streams them to browsers.

    python -m examples.board_cache --tenant acme --file cache.sqlite --port 8090

The cache is a lifecycle consumer, with its cards in SQLite and its cursor in MongoDB. After a restart it catches up, or
reconciles if the stream was pruned. Browsers have no cursor: they receive the whole board on connecting, then changes.
Creating, moving or renaming a card emits no lifecycle event, so those changes appear at the next reconciliation.
"""
