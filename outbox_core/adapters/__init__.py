"""Implementations of the ports: MongoDB and in-memory stores, telemetry and system services."""
