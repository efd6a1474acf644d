"""Read, change and hold limits."""
