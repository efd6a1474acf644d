"""The stored job: its model, states, limits, pauses and dead letters, and how it is held and settled."""
