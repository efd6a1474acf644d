"""A deployment whose tasks write output."""

from contextlib import contextmanager

from tests.acceptance import writers
from tests.tasks.deployment import deployment


@contextmanager
def writing_shop(folder, mongo):
    with deployment(folder, mongo, backend="outbox") as shop:
        writers.register(shop.app)
        with (folder / "tasks.py").open("a") as module:
            module.write("from tests.acceptance import writers\nwriters.register(app)\n")
        yield shop
