"""Enforce concurrency and rate limits across all workers.

A `Quota` has the values of a limit, and a `Limiter` is its stored state. A worker needs a permit from the limiter for
each effect that it claims. Start with `limiters.py` for permits, and `admission.py` for the steps of a claim.
"""
