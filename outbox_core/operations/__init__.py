"""Tools for operators: listings, explanations, audits, dead letters, statistics and restores."""
