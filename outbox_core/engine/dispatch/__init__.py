"""Decide which effects (stored units of work) this worker claims, and when.

A first reading needs only the path of a plain task. `dispatcher.py` connects the threads, each of which is a `Loop`
from `run/loop.py`. `poller.py` finds due effects every second, and `listener.py` reports them to `claimer.py` in the
messages of `messages.py`. The claimer asks `planner.py` what to claim, which depends on what is due (`due.py`) and on
the free processes (`capacity.py`). It gives the claimed effects to the pool (`run/pool.py`). The path continues in
`run/jobs.py` and `settle/`.

These files and classes only make work start sooner or save commands, and can be skipped:

- `watcher.py`, `direct.py` and the `Distributor` start new work without waiting for a poll.
- `peers.py`, `Overflow` and `Standby` divide the search for work among the workers.
- `backlogs.py`, `unrunnable.py`, `postponed.py` and `ClaimSize` keep work from waiting needlessly behind a backlog, or
  after a deploy.
- `pacing.py` and `run/timings.py` set the gaps between commands.

The others are in neither group. `oversight.py` stores the worker's report, and terminates tasks for operators.
`admitted.py` and `closed.py` serve the queues that have limits. `unblocker.py` passes on free ordering keys, and
`abandoned.py` aborts the transactions of lost workers.
"""
