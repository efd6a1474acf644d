"""The stored form of limiters and lines, and their MongoDB commands."""
