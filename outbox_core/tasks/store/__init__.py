"""The queries of tasks: their results, scans and ended calls."""
