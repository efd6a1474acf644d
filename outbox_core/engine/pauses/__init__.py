"""Pauses as workers read and obey them."""
