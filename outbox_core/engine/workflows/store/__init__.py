"""The stored form of chords, steps and undos, and the code that reads or writes it."""
