"""Boards and cards, whose changes commit together with their events."""

from outbox_core.boards.api import MOST_LISTED, Boards, CauseWords

__all__ = ["MOST_LISTED", "Boards", "CauseWords"]
