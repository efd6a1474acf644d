"""Move stored tasks, remove their data, and find those that a workflow still needs."""
