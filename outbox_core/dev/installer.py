"""Install one conda package: `installer.py CHANNEL SPEC PREFIX`. Progress goes to stderr, an error to stdout.

This runs as a separate process because rattler needs an event loop and starts native threads that never stop.
"""

import asyncio
import os
import shutil
import sys
from pathlib import Path

import rattler


async def _install(channel: str, spec: str, prefix: str) -> None:
    downloads = Path(prefix) / ".downloads"
    records = await rattler.solve(
        [channel],
        [spec],
        gateway=rattler.Gateway(cache_dir=downloads, show_progress=True),
        virtual_packages=rattler.VirtualPackage.detect(),
    )
    await rattler.install(records, prefix, cache_dir=downloads, execute_link_scripts=False, show_progress=True)
    shutil.rmtree(downloads)


if __name__ == "__main__":
    # os._exit skips interpreter shutdown, during which rattler's threads would still be running.
    try:
        asyncio.run(_install(*sys.argv[1:]))
    except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001 - rattler's errors have no common base class
        print(error, flush=True)  # noqa: T201 - the parent process reports it
        os._exit(1)
    os._exit(0)
