"""`make demo`, or `python -m examples.demo`: run story.py on private servers, two workers, beat and Flower.

It exits with 0 only if no work was lost or repeated.

    DEMO_INPUT=FILE  use your own deliveries, in the format of `outbox ingest`
    DEMO=stay        keep the stack running afterwards, until Ctrl-C
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from examples.demo.deliveries import read_deliveries
from examples.demo.stack import running
from outbox_core import OutboxError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from examples.demo.deliveries import Delivery

DEFAULT_INPUT = Path(__file__).parents[1] / "github_deliveries.jsonl"
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def run(folder: Path, deliveries: Sequence[Delivery], *, stay: bool) -> bool:
    """Run the story on a private stack, and return whether it passed."""
    started = time.monotonic()
    with running(folder) as stack:
        print(f"Flower's Outbox tab: {stack.flower_url}")
        from examples.demo import app, story  # noqa: PLC0415 - they read the servers' addresses

        with closing(app.outbox), app.client:
            passed = story.run(deliveries, stack.second_worker)
        print(f"Finished in {time.monotonic() - started:.0f} s.")
        if stay:
            with suppress(KeyboardInterrupt):
                print(f"\nTo inspect the results, open {stack.flower_url} or run:\n")
                print(f"export OUTBOX_MONGO_URL='{os.environ['OUTBOX_MONGO_URL']}'")
                print(f"{Path(sys.executable).with_name('outbox')} tasks list\n\nPress Ctrl-C to stop.")
                while True:
                    time.sleep(1)
    return passed


def stop(*_: object) -> None:
    """Further signals must not interrupt the clean-up."""
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def report(message: object) -> None:
    print("demo:", *str(message).split(), file=sys.stderr)


def main() -> int:
    mode = os.environ.get("DEMO", "")
    if mode not in {"", "stay"}:
        report(f"DEMO={mode} is invalid; DEMO=stay keeps everything running afterwards")
        return 2
    for name in [name for name in os.environ if name.startswith(("OUTBOX_", "CELERY_", "FLOWER_"))]:
        del os.environ[name]  # The demo must never reach the caller's deployment.

    folder = None
    code = 1
    try:
        deliveries = read_deliveries(Path(os.environ.get("DEMO_INPUT") or DEFAULT_INPUT))
        folder = Path(tempfile.mkdtemp(prefix="outbox-demo-"))
        code = 0 if run(folder, deliveries, stay=mode == "stay") else 1
    except KeyboardInterrupt:
        code = 128 + signal.SIGINT
        report("stopped")
    except BrokenPipeError:
        code = 128 + signal.SIGPIPE
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Discard the buffered output.
    except (TimeoutError, OutboxError) as error:
        code = 1 if folder else 2
        report(error)
    finally:
        if folder and code == 1:
            report(f"the logs are in {folder}")
        elif folder:
            shutil.rmtree(folder, ignore_errors=True)
    return code


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    for stop_signal in STOP_SIGNALS:
        signal.signal(stop_signal, stop)
    sys.exit(main())
