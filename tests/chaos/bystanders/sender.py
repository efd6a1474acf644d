"""A sender in a process of its own: `python -m tests.chaos.bystanders.sender FIELDS_AS_JSON`."""

import json
import sys

from tests.chaos.bystanders.application import environment
from tests.chaos.bystanders.transactions import Sender, hold_transactions

if __name__ == "__main__":
    sender = Sender(**json.loads(sys.argv[1]))
    environment.client_name = sender.name
    hold_transactions(environment, sender)
