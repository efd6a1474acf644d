"""Make a browser's requests for a stream fail."""

import re


def answer_with(page, *statuses):
    """Answer the next requests for a stream as a proxy would. Return the statuses that are left."""
    left = list(statuses)
    page.route(
        re.compile("/(output|events)"), lambda route: route.fulfill(status=left.pop(0)) if left else route.fallback()
    )
    return left
