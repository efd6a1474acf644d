"""The records of chords and steps, which commit together with a task's outcome."""
