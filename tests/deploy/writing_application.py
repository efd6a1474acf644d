"""An application whose tasks write output."""

import os

from celery import Celery

from outbox_core import install
from tests.acceptance import writers

app = Celery("site", broker=os.environ["OUTBOX_BROKER_URL"])
install(app)
writers.register(app)
