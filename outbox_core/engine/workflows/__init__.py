"""The state of chords and of tasks' steps, and the calls that are stored with an outcome to update it."""
