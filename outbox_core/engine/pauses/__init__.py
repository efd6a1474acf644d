"""Pauses, as workers obey them: their model, stored form and queries."""
