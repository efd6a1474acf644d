"""Explain what happened to an event, card, subscription or effect."""
