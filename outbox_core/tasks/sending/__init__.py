"""From `delay()` to a stored call."""
