"""Patches and private names of kombu that concern every transport."""

from __future__ import annotations

from typing import Any

from kombu.transport import TRANSPORT_ALIASES


def forget_decoded_body(message: Any) -> None:
    """Make a message decode its body again."""
    message._decoded_cache = None


def replace_transports(classes: dict[str, str]) -> None:
    """Give URL schemes other transports. Naming a transport class in the settings breaks Flower's broker pages."""
    TRANSPORT_ALIASES.update(classes)
