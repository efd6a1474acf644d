"""Claim, run and settle effects. Read `slice`, `claim`, `effect` and `handlers`, in that order."""
