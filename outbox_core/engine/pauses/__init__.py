"""Pauses as workers read and obey them: their model, stored form and queries."""
