"""Claim calls within their limits. `admission.py` follows one claim, and `attempt.py` has its steps in order."""
