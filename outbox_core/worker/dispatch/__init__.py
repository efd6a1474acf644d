"""Find due work, claim it for the free processes, and store its outcomes."""
