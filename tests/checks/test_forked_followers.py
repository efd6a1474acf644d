"""A process that is forked inside `outbox.follow`."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import faulthandler, os, threading
from outbox_core import Outbox

outbox = Outbox.from_settings()
boards = outbox.boards("acme")
boards.create_board("bugs", ["todo"])
for card_id in ("early", "late", "kept"):
    boards.create_card("bugs", "A card", card_id=card_id, event_id=card_id)
cached = set()
changed = threading.Semaphore(0)

def rebuild(current):
    cached.clear()
    cached.update(current.ids)
    changed.release()

def observe(observation):
    cached.discard(observation.event.task_id)
    changed.release()

with outbox.follow("acme", observe, reconcile=rebuild):
    changed.acquire()
    if child := os.fork():
        os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    faulthandler.dump_traceback_later(15, exit=True)
    for card_id in ("early", "late"):
        boards.delete_card(card_id)
        while card_id in cached:
            changed.acquire()
print(*cached)
"""


@pytest.mark.long
@pytest.mark.usefixtures("named_database")
def test_a_forked_child_reconciles_and_continues():
    ended = subprocess.run([sys.executable, "-c", PROGRAM], env=os.environ, capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout) == (0, "kept\n"), ended.stderr
