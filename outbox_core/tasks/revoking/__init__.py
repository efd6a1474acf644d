"""Revoke, cancel and terminate calls."""
