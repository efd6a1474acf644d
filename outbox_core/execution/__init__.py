"""Claim, run and settle effects. Read `job`, `claiming`, `effect` and `held`, in that order."""
