"""List, replay and discard dead letters."""

from outbox_core.dead_letters.api import (
    MOST_LISTED,
    DeadLetters,
    ListedLetters,
    dead_filter,
    settle_letters,
    whole_letter,
)

__all__ = ["MOST_LISTED", "DeadLetters", "ListedLetters", "dead_filter", "settle_letters", "whole_letter"]
