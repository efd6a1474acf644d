"""Explain an event, card, subscription or effect."""
