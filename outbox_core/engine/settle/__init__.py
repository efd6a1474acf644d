"""Renew leases, store outcomes, and recover the work of workers that have died.

To settle an effect is to store the outcome of its run. The write is fenced: it matches only while the effect still has
the worker's `claim_id`. Start with `held.py`, which tracks a worker's jobs, and `writer.py`, which stores their
outcomes. `recovery.py` explains what happens when a worker dies during a task.
"""
