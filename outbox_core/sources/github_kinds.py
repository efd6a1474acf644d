"""The GitHub webhook event types that relate to cards."""

from __future__ import annotations

CARD_KINDS = {"issues": "issue", "pull_request": "pull_request"}
"""Types that change a card, mapped to the card's payload key."""

ITEM_KINDS = ("project_card", "projects_v2_item")
"""Types that change a project card, which is separate from the issue or pull request it links to."""

COMMENT_KINDS = {
    "issue_comment": "issue",
    "pull_request_review": "pull_request",
    "pull_request_review_comment": "pull_request",
    "pull_request_review_thread": "pull_request",
}
"""Types that refer to a card without changing it, mapped to the card's payload key."""

ISSUE_SIDE_KIND = "issues"
"""This type does not change a card if its issue represents a pull request."""

CONCERNS_NO_CARD = "concerns no card"
