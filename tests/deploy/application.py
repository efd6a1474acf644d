"""An application with a durable task, an ordered and limited bot, and an observer."""

import os

from celery import Celery

from outbox_core import bot, install, observer
from tests.acceptance.bots import FOLDER, count_it
from tests.deploy.site import add_tally

app = Celery("site", broker=os.environ["OUTBOX_BROKER_URL"])
install(app)
add_tally(app)
bot("in-turn", transactional=True, ordering_key=lambda _: "key", concurrency=2, rate_limit="100/s")(count_it)


@observer("cache", start="beginning", reconcile=lambda _: (FOLDER / "reconciled").touch())
def cache(_observation):
    (FOLDER / "observed").touch()
