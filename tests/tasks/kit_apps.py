"""An app for tests that open their own kits."""

from contextlib import closing, contextmanager

from celery import Celery

from outbox_core import install
from outbox_core.settings import Settings


@contextmanager
def installed_app():
    app = Celery("shop", broker="memory://", backend="outbox", set_as_current=False)
    declare = app.task
    app.task = lambda *args, **options: declare(*args, **{"shared": False, **options})
    settings = Settings(mongo_url="mongodb://127.0.0.1:1", hints=False)
    with closing(install(app, settings, durable="shop.*")):
        yield app
