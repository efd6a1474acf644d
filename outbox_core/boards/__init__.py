"""Boards and cards, whose changes commit together with their events."""
