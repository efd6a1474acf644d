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
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from examples.demo.deliveries import read_deliveries
from outbox_core import OutboxError
from outbox_core.cli.opening import apply_schema
from outbox_core.dev import Supervisor
from outbox_core.dev.celery_programs import HostApp, worker
from outbox_core.dev.stack import Stack
from outbox_core.dev.supervisor import StopRequested, stop_signals, undisturbed

if TYPE_CHECKING:
    from collections.abc import Sequence

    from examples.demo.deliveries import Delivery

APP = HostApp("examples.demo.app", queues=("celery",), redis_results=False)
DEFAULT_INPUT = Path(__file__).parents[1] / "github_deliveries.jsonl"
SECOND_WORKER = "second@demo"


def run(folder: Path, deliveries: Sequence[Delivery], *, stay: bool) -> bool:
    """Run the story on a private stack, and return whether it passed."""
    started = time.monotonic()
    os.environ["TMPDIR"] = str(folder)  # A killed worker leaves temporary files behind.
    with ExitStack() as cleanup:
        stack = Stack(folder, app=APP)
        stack.start(before_programs=apply_schema)
        cleanup.callback(stack.stop)
        os.environ.update(stack.client_environment)
        print(f"Flower's Outbox tab: {stack.flower_url}outbox")

        others = cleanup.enter_context(Supervisor())
        command = [sys.executable, "-m", "celery", *worker(2, APP.name), f"--hostname={SECOND_WORKER}"]
        second_worker = others.spawn(SECOND_WORKER, command, log=folder / "logs/second-worker.log")
        others.spawn("observer", [sys.executable, "-m", "examples.demo.observer"], log=folder / "logs/observer.log")

        from examples.demo import app, story  # noqa: PLC0415 - they read the servers' addresses

        cleanup.enter_context(closing(app.outbox))
        cleanup.enter_context(app.client)
        passed = story.run(deliveries, second_worker)
        print(f"Finished in {time.monotonic() - started:.0f} s.")
        if stay:
            keep_running(stack)
    return passed


def keep_running(stack: Stack) -> None:
    with suppress(StopRequested):
        print(f"\nTo inspect the results, open {stack.flower_url}outbox or run:\n")
        for name, value in stack.environment.items():
            print(f"export {name}='{value}'")
        print(f"{Path(sys.executable).with_name('outbox')} tasks list\n\nPress Ctrl-C to stop.")
        while True:
            time.sleep(0.5)
            stack.tend()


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
    except StopRequested:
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
            with undisturbed():
                shutil.rmtree(folder, ignore_errors=True)
    return code


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    with stop_signals():
        sys.exit(main())
