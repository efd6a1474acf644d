"""The module that the workers load with `celery -A`."""

import os

from tests.chaos.silence.environment import SilenceEnvironment
from tests.chaos.silence.relay_stop import install_relay_stop

environment = SilenceEnvironment()
app = environment.app
install_relay_stop(environment.folder, os.environ["CHAOS_WORKER"])
