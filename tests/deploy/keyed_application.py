"""An application whose task has a limit for each key."""

import os

from celery import Celery

from outbox_core import install
from tests.deploy.site import add_fetch

app = Celery("site", broker=os.environ["OUTBOX_BROKER_URL"])
install(app)
add_fetch(app)
