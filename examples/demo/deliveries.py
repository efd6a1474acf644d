"""Read a file of GitHub deliveries, in the format of `outbox ingest`."""

import json
import logging
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from outbox_core import InvalidInputError, Outbox


class Delivery(NamedTuple):
    """A request as GitHub sends it."""

    headers: dict[str, str]
    body: bytes


def read_deliveries(source: Path) -> list[Delivery]:
    """An in-memory outbox checks each delivery, so that InvalidInputError is raised before any server starts."""
    logging.getLogger("outbox.drain").setLevel(logging.ERROR)  # It would warn that this outbox has no subscriptions.
    deliveries = []
    location = str(source)
    try:
        text = source.read_text(encoding="utf-8-sig")
        is_array = text.lstrip().startswith("[")
        lines = map(json.dumps, json.loads(text)) if is_array else text.split("\n")
        with closing(Outbox.local()) as outbox:
            for number, line in enumerate(lines, 1):
                location = f"{source}, {'item' if is_array else 'line'} {number}"
                if line.strip():
                    deliveries.append(_parse(line))
                    outbox.ingest_github("check", *deliveries[-1], verified=True)
    except OSError as error:
        raise InvalidInputError(f"{source} cannot be read: {error.strerror}") from None
    except (KeyError, TypeError):
        raise InvalidInputError(f"{location}: expected an object with event, delivery and payload") from None
    except (ValueError, RecursionError, InvalidInputError) as error:
        raise InvalidInputError(f"{location}: invalid delivery: {error}") from None
    return deliveries


def _parse(line: str) -> Delivery:
    item = json.loads(line)
    headers = {"X-GitHub-Event": item["event"], "X-GitHub-Delivery": item["delivery"]}
    body = item.get("body") or json.dumps(item["payload"])
    return Delivery(headers, str(body).encode())
