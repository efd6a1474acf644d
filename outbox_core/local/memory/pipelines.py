"""MongoDB's aggregation stages, projections and updates. One that is not listed here raises NotImplementedError."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.local.memory.expressions import evaluate
from outbox_core.local.memory.filters import both, item_test, matching
from outbox_core.local.memory.scans import Wanted
from outbox_core.local.memory.values import MISSING, or_null, order, sorted_by, value_at, with_values

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from outbox_core.local.memory.expressions import Variables
    from outbox_core.local.memory.values import Document


class Pipeline:
    """Runs stages. `read` returns the documents of another collection that match a filter."""

    def __init__(
        self, variables: Variables, read: Callable[[str, Document, Wanted, Variables], list[Document]]
    ) -> None:
        self._variables = variables
        self._read = read

    def run(self, documents: list[Document], stages: Iterable[Document]) -> list[Document]:
        """Return the output of the last stage."""
        for stage in stages:
            ((name, operand),) = stage.items()
            documents = self._stage(name, operand, documents)
        return documents

    def _run_on(self, collection: str, query: Document, stages: Iterable[Document]) -> list[Document]:
        query, wanted, rest = planned(query, stages)
        return self.run(self._read(collection, query, wanted, self._variables), rest)

    def _stage(self, name: str, operand: Any, documents: list[Document]) -> list[Document]:  # noqa: C901, PLR0911, PLR0912 - one case per stage
        variables = self._variables
        match name:
            case "$match":
                return matching(documents, operand, variables)
            case "$sort":
                return sorted_by(documents, list(operand.items()))
            case "$limit":
                return documents[:operand]
            case "$project":
                return projected(documents, operand, variables)
            case "$set":
                return [with_values(one, _assignments(operand, one, variables)) for one in documents]
            case "$unset":
                return projected(documents, dict.fromkeys(_listed(operand), 0), variables)
            case "$replaceWith":
                return [evaluate(operand, one, variables) for one in documents]
            case "$documents":
                return list(evaluate(operand, {}, variables))
            case "$unwind":
                return [unwound for one in documents for unwound in _unwound(one, operand.removeprefix("$"))]
            case "$group":
                return self._group(operand, documents)
            case "$sortByCount":
                return sorted_by(self._group({"_id": operand, "count": {"$sum": 1}}, documents), [("count", -1)])
            case "$count":
                return [{operand: len(documents)}] if documents else []
            case "$facet":
                return [{field: self.run(documents, stages) for field, stages in operand.items()}]
            case "$unionWith":
                return documents + self._run_on(operand.get("coll", ""), {}, operand["pipeline"])
            case "$lookup":
                return [{**one, operand["as"]: self._lookup(operand, one)} for one in documents]
            case _:
                raise NotImplementedError(f"the stage {name}")

    def _lookup(self, operand: Document, document: Document) -> list[Document]:
        query = {}
        if "localField" in operand:
            local = or_null(value_at(document, operand["localField"]))
            query[operand["foreignField"]] = {"$in": local if type(local) is list else [local]}
        own = {name: evaluate(value, document, self._variables) for name, value in operand.get("let", {}).items()}
        inner = Pipeline({**self._variables, **own}, self._read)
        return inner._run_on(operand["from"], query, operand.get("pipeline", ()))

    def _group(self, operand: Document, documents: list[Document]) -> list[Document]:
        groups: dict[object, tuple[object, list[Document]]] = {}
        for document in documents:
            key = or_null(evaluate(operand["_id"], document, self._variables))
            groups.setdefault(order(key), (key, []))[1].append(document)
        fields = {name: accumulator for name, accumulator in operand.items() if name != "_id"}
        return [
            {"_id": key, **{name: self._accumulated(accumulator, members) for name, accumulator in fields.items()}}
            for key, members in groups.values()
        ]

    def _accumulated(self, accumulator: Document, members: list[Document]) -> Any:
        ((name, operand),) = accumulator.items()
        if name == "$topN":
            members = sorted_by(members, list(operand["sortBy"].items()))[: operand["n"]]
            return [evaluate(operand["output"], one, self._variables) for one in members]
        values = [or_null(evaluate(operand, one, self._variables)) for one in members]
        return evaluate({name: {"$literal": values}}, {}, self._variables)


def planned(query: Document, stages: Iterable[Document]) -> tuple[Document, Wanted, list[Document]]:
    """Move a pipeline's first stages into its read. Returns the filter, what is wanted, and the other stages."""
    rest = list(stages)
    while rest and "$match" in rest[0]:
        query = both(query, rest.pop(0)["$match"])
    sort = list(rest.pop(0)["$sort"].items()) if rest and "$sort" in rest[0] else []
    following = rest[0] if rest else {}
    if "$limit" in following:
        return query, Wanted(sort, following["$limit"]), rest[1:]
    fields = dict(following.get("$group", {}))
    reference = fields.pop("_id", None)
    if isinstance(reference, str) and all("$first" in one for one in fields.values()):
        return query, Wanted(sort, first_of_each=reference[1:]), rest
    return query, Wanted(sort), rest


def _listed(names: str | list[str]) -> list[str]:
    return [names] if isinstance(names, str) else names


def projected(documents: list[Document], fields: Document, variables: Variables) -> list[Document]:
    """Return the fields that a projection includes or computes, or all but those that it excludes."""
    excluded = [path for path, value in fields.items() if value == 0]
    if len(excluded) == len(fields):
        return [with_values(one, [(path, MISSING) for path in excluded]) for one in documents]
    wanted = {path: value for path, value in {"_id": 1, **fields}.items() if path not in excluded}
    names = [path for path, value in wanted.items() if value == 1 and "." not in path]
    others = {path: f"${path}" if value == 1 else value for path, value in wanted.items() if path not in names}

    def project(document: Document) -> Document:
        copied = {name: document[name] for name in names if name in document}
        values = [(path, evaluate(expression, document, variables)) for path, expression in others.items()]
        return with_values(copied, [(path, value) for path, value in values if value is not MISSING])

    return list(map(project, documents))


def _assignments(fields: Document, document: Document, variables: Variables) -> Iterator[tuple[str, Any]]:
    """Yield the paths and values of a `$set` stage, which merges an object into the one that is there."""
    for path, expression in fields.items():
        if type(expression) is dict and expression and not next(iter(expression)).startswith("$"):
            inner = {f"{path}.{name}": item for name, item in expression.items()}
            yield from _assignments(inner, document, variables)
        else:
            yield path, evaluate(expression, document, variables)


def updated(document: Document, update: Any, variables: Variables, *, is_new: bool) -> Document:
    """Return a copy of a document after a pipeline, update operators or a replacement."""
    if type(update) is list:
        (changed,) = Pipeline(variables, lambda *_read: []).run([document], update)
    elif next(iter(update)).startswith("$"):
        operators = [(name, fields) for name, fields in update.items() if is_new or name != "$setOnInsert"]
        changes = [
            (path, _operated(name, value_at(document, path), operand, variables))
            for name, fields in operators
            for path, operand in fields.items()
        ]
        changed = with_values(document, changes)
    else:
        changed = update
    return {"_id": document["_id"], **changed} if "_id" in document else changed


def _operated(name: str, current: Any, operand: Any, variables: Variables) -> Any:  # noqa: PLR0911 - one case per operator
    match name:
        case "$set" | "$setOnInsert":
            return operand
        case "$unset":
            return MISSING
        case "$currentDate":
            return variables["NOW"]
        case "$inc":
            return operand if current is MISSING else current + operand
        case "$max":
            return operand if current is MISSING else max(current, operand, key=order)
        case "$push":
            modifiers = operand if type(operand) is dict and "$each" in operand else {"$each": [operand]}
            items = ([] if current is MISSING else current) + modifiers["$each"]
            return evaluate({"$slice": [{"$literal": items}, modifiers.get("$slice", len(items))]}, {}, variables)
        case "$pull":
            return _without_items(current, operand)
        case _:
            raise NotImplementedError(f"the update operator {name}")


def _unwound(document: Document, path: str) -> list[Document]:
    items = value_at(document, path)
    if type(items) is not list:
        raise NotImplementedError("$unwind of a value that is not an array")
    return [with_values(document, [(path, item)]) for item in items]


def _without_items(array: Any, condition: Any) -> Any:
    if array is MISSING:
        return MISSING
    if type(array) is not list:
        raise TypeError("$pull needs an array")
    matches = item_test(condition)
    return [item for item in array if not matches(item)]
