"""Turn a claim into jobs, and run each through its kind."""
