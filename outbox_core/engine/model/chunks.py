"""Split large calls and results into an outline and chunks, and join them again.

The outline is the JSON that is stored in the effect, with a placeholder for each large value. A chunk is a piece of a
large value, and is stored in a separate collection. Celery's `chunks` are unrelated.

A chunk's id contains the hash of its text, so the calls of a canvas share their chunks, and a write can be repeated.
Chunks are written before the document that lists them, so a crash between the two writes can only result in unused
chunks. A worker removes the chunks that no document lists.
"""

from __future__ import annotations

import base64
import json
import zlib
from dataclasses import dataclass
from datetime import timedelta
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakValueDictionary

from outbox_core.common.ids import join_key, split_key

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

LARGE = "outbox_large"
"""The first field of an outline. It lists each moved value's field, its key in that field, and its chunks."""

OUTLINED_ARGS = "outbox_args"
"""The name of `args` in an outline. It differs so that the placeholders cannot be mistaken for arguments."""

KEPT = "outbox_kept"
"""The field of an outline that lists the chunks of other calls, which are contained in one of its values."""

CHUNK_CHECK = timedelta(days=1)
"""How long a chunk is kept after each write, and after each check that finds it in use."""

MOVED_BYTES = 2_000
"""The size above which a value is moved from the outline to chunks."""

_PREFIX = f'{{"{LARGE}"'
CHUNK_CHARS = 1_000_000
_CHAIN_CHUNK_CHARS = (CHUNK_CHARS, 250_000, 50_000, 10_000, 2_000)
"""The sizes of a chain's chunks, chosen so that its calls share most of them.

Celery stores the remaining tasks of a chain in reverse, so the text has the same beginning in every call.
"""

_MAX_ITEMS = 50
"""The number of items above which a field is moved as a whole, instead of item by item."""


@dataclass(frozen=True)
class Chunk:
    """A piece of a value's JSON."""

    chunk_id: str
    text: str

    @property
    def tenant_id(self) -> str:
        """The tenant whose calls share it."""
        return split_key(self.chunk_id)[0]


class Encoded(NamedTuple):
    """A text to store, and the chunks that it lists."""

    text: str
    chunks: tuple[Chunk, ...] = ()


_in_use: WeakValueDictionary[str, Chunk] = WeakValueDictionary()
"""The chunks in this process's memory, so that a group holds one copy of an argument that all its members have."""


def is_large(text: str) -> bool:
    """Return whether a stored text is an outline."""
    return text.startswith(_PREFIX)


def chunk_ids(text: str) -> list[str]:
    """Return the ids of the chunks that a stored text lists."""
    if not is_large(text):
        return []
    outline = json.loads(text)
    return [*listed_chunks(outline), *outline.get(KEPT, ())]


def listed_chunks(outline: Mapping[str, Any]) -> list[str]:
    """Return the ids of the chunks that contain the moved values of a decoded outline."""
    return list(dict.fromkeys(chunk_id for _field, _key, ids in outline[LARGE] for chunk_id in ids))


def split(
    fields: Mapping[str, Any], tenant_id: str, itemized: Iterable[str] = (), to_json: Callable[[Any], str] = json.dumps
) -> Encoded:
    """Return an outline of `fields` and its chunks. The items of the `itemized` fields are moved one by one."""
    moved: list[tuple[str, int | str | None, list[str]]] = []
    chunks: dict[str, Chunk] = {}
    outline: dict[str, Any] = {LARGE: moved}

    def kept(field: str, key: int | str | None, value: object) -> object:
        text = to_json(value)
        if len(text) <= MOVED_BYTES:
            return value
        sizes = _CHAIN_CHUNK_CHARS if field == "chain" else (CHUNK_CHARS,)
        pieces = [new_chunk(tenant_id, piece) for piece in _pieces(text, sizes)]
        chunks.update((piece.chunk_id, piece) for piece in pieces)
        moved.append((field, key, [piece.chunk_id for piece in pieces]))
        return f"({len(text):,} bytes)"

    for field, value in fields.items():
        if field not in itemized or len(value) > _MAX_ITEMS:
            outlined = kept(field, None, value)
        elif isinstance(value, list | tuple):
            outlined = [kept(field, index, item) for index, item in enumerate(value)]
        else:
            outlined = {name: kept(field, str(name), item) for name, item in value.items()}
        outline[OUTLINED_ARGS if field == "args" else field] = outlined
    return Encoded(to_json(outline), tuple(chunks.values()))


def _pieces(text: str, sizes: Sequence[int]) -> Iterator[str]:
    """Yield as many pieces of each size as fit, and then the rest."""
    start = 0
    for size in sizes:
        while start + size <= len(text):
            yield text[start : start + size]
            start += size
    if start < len(text):
        yield text[start:]


def new_chunk(tenant_id: str, text: str) -> Chunk:
    """Return the chunk with this text."""
    chunk_id = join_key(tenant_id, sha256(text.encode()).hexdigest()[:40])
    return _in_use.setdefault(chunk_id, Chunk(chunk_id, text))


def joined(outline: Mapping[str, Any], texts: Mapping[str, str], from_json: Callable[[str], Any]) -> dict[str, Any]:
    """Return the fields that an outline stands for, given the texts of its chunks."""
    fields = without_moved(outline)
    for field, key, ids in outline[LARGE]:
        value = from_json("".join(texts[chunk_id] for chunk_id in ids))
        if key is None:
            fields[field] = value
        else:
            fields[field][key] = value
    return fields


def without_moved(outline: Mapping[str, Any]) -> dict[str, Any]:
    """Return an outline's fields with placeholders for the large arguments, and without any other large field."""
    own = {name: value for name, value in outline.items() if name not in {LARGE, KEPT}}
    fields = {"args" if name == OUTLINED_ARGS else name: value for name, value in own.items()}
    for field, key, _ids in outline[LARGE]:
        if key is not None:
            continue
        placeholder = fields.pop(field)
        if field == "args":
            fields[field] = [placeholder]
        elif field == "kwargs":
            fields[field] = {"kwargs": placeholder}
        elif field in {"argsrepr", "kwargsrepr"}:  # They still hide the arguments.
            fields[field] = placeholder
    return fields


def distinct(chunks: Iterable[Chunk]) -> Sequence[Chunk]:
    """Return each chunk once."""
    return list({chunk.chunk_id: chunk for chunk in chunks}.values())


def packed(text: str) -> str:
    """Compress a text for a SQL row, in which JSON would be escaped twice more."""
    return base64.b64encode(zlib.compress(text.encode(), 1)).decode()


def unpacked(text: str) -> str:
    """Decompress a text that `packed` has returned."""
    return zlib.decompress(base64.b64decode(text)).decode()
