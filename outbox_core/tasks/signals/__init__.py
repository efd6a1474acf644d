"""Send signals to calls, and wait for their answers."""
