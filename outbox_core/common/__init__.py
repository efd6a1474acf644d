"""Ids, limits, JSON, redaction and time: what every package uses."""
