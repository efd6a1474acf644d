"""The names of GitHub's webhook events, and which of them concern a card."""

from __future__ import annotations

CARD_KINDS = {"issues": "issue", "pull_request": "pull_request"}
"""Kinds that change a card, and where the payload holds it."""

ITEM_KINDS = ("project_card", "projects_v2_item")
"""Kinds that change a card of a project, which stands beside the issue or pull request that it may show."""

COMMENT_KINDS = {
    "issue_comment": "issue",
    "pull_request_review": "pull_request",
    "pull_request_review_comment": "pull_request",
    "pull_request_review_thread": "pull_request",
}
"""Kinds that speak of a card and leave it as it is, and where the payload holds the card."""

ISSUE_SIDE_KIND = "issues"
"""A card's kind that only speaks of a card where its issue is the other side of a pull request."""

CONCERNS_NO_CARD = "concerns no card"
