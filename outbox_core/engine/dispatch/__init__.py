"""Decide what this worker claims, and when."""
