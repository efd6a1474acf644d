"""The meters and spans through which the engine reports."""
