"""Enforce concurrency and rate limits across all workers.

A `Quota` has the values of a limit, and a `Limiter` is its stored state, for the whole limit or for one tenant or key.
A worker needs a permit from each of a call's limiters before it claims the call. Start with `limiters.py` for permits,
`lines.py` for the calls that wait for a full key, and `claiming/admission.py` for the steps of a claim.
"""
