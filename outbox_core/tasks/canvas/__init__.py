"""Chains, groups, chords and replacements that contain durable tasks."""
