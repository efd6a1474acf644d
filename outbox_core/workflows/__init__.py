"""Steps, sleeps, signals and calls inside a durable task."""
