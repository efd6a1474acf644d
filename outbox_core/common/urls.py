"""Split the URL of a database or a broker."""

from __future__ import annotations


def split_scheme(url: str) -> tuple[str, str]:
    """Return a URL's scheme and what follows it. Without a scheme, the second is empty.

    `urlsplit` would misread a password that has `#` or `[`, and it raises for some malformed URLs.
    """
    scheme, _, rest = url.partition("://")
    return scheme, rest
