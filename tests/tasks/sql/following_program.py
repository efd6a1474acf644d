"""A web process that prints the events that it follows. Its argument says how it runs."""

import sys

if "gevent" in sys.argv[1]:
    from gevent import monkey

    monkey.patch_all()

import asyncio
import os
import time

from outbox_core import Match, Outbox


def say(text):
    os.write(1, f"follower: {text}\n".encode())


def note(event):
    say(f"{os.getpid()} {event.tenant} {event['subject']}")


def note_gap():
    say(f"{os.getpid()} gap gap")


async def serve(block):
    async with block:
        say(f"{os.getpid()} ready ready")
        await asyncio.Event().wait()


def main(way):
    block = Outbox.from_settings().follow_events(Match(types=["page.saved"]), note, on_gap=note_gap)
    if way == "async":
        asyncio.run(serve(block))
    with block:
        if "fork" not in way or os.fork() == 0:
            say(f"{os.getpid()} ready ready")
        time.sleep(600)


main(sys.argv[1])
