"""Finds the parts of a pydantic schema for which ``pydantic_large_bodies`` cannot keep a refusal cheap.

The cost is pydantic's own, and it aborts the process if memory runs out. So the only protection is to keep a large or
deep body away from such a schema, which ``costly_bodies`` does.

This module imports pydantic, so it must itself be imported only for an annotation that uses pydantic.

A wrap validator, an ``Iterable`` or an ``__init__`` may depend on seeing every error, so all are collected. In a union
without a discriminator, pydantic tries each member at each level. For each missing field of a type such as
``SecretStr``, or of a union with a ``before`` validator inside, it copies the whole object.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from relay.wire.typed.costly_bodies import RefusalCost
from relay.wire.typed.pydantic_large_bodies import (
    CHILD_KEYS,
    COLLECTIONS,
    FIELD_LISTS,
    TAKING_PYTHON_VALUES,
    Schema,
    rejects_marker,
    shows_errors_to_application,
)
from relay.wire.typed.pydantic_refusals import walk_containers
from relay.wire.typed.pydantic_versions import stops_early_in_dictionaries

COPIES_MAX: Final = 8
"""How many members of one union, or missing fields of one class, may each take a copy of the body."""

_MAPPINGS: Final = ("dict", "frozendict", "ordered-dict", "counter")
_CONTAINERS: Final = (*COLLECTIONS, *FIELD_LISTS, "generator", "arguments")
_ALTERNATIVES: Final = ("tagged-union", "lax-or-strict", "json-or-python")
"""The schemas that pass a value to only one of their children."""
_ANY_KEY: Final = object()
_ITEM: Final = object()

_DISCRIMINATOR_REMEDY: Final = "give the union a discriminator"


def find_refusal_cost(schema: Schema) -> RefusalCost | None:
    """Return why refusing a body is costly for a core schema, or None if it is not."""
    search = _Search(schema)
    search.visit(schema, owner="the annotation", observer="")
    if not search.causes:
        return None
    return RefusalCost(tuple(sorted(search.causes)), search.object_tries, search.array_tries, search.has_json_fields)


class _Search:
    """Walks through one schema, and collects the attributes of its ``RefusalCost``."""

    def __init__(self, root: Schema) -> None:
        self.causes: set[str] = set()
        self.object_tries = 1
        self.array_tries = 1
        self.has_json_fields = False
        parts = (part for part in walk_containers(root) if isinstance(part, dict))
        self._definitions = {part["ref"]: part for part in parts if isinstance(part.get("ref"), str)}
        self._visited: set[tuple[int, bool]] = set()

    def visit(self, schema: Schema, owner: str, observer: str) -> None:
        """Examine ``schema`` and everything in it.

        Args:
            owner: The name of the nearest class.
            observer: The application's code that receives all the errors of ``schema``, or "".
        """
        visit = id(schema), bool(observer)
        if visit in self._visited:
            return
        self._visited.add(visit)

        owner = _class_name(schema) or owner
        if schema.get("custom_init"):
            observer = f"the __init__ of {owner}"
        elif shows_errors_to_application(schema):
            observer = f"{'an Iterable' if schema['type'] == 'generator' else 'a wrap validator'} of {owner}"

        if observer:
            self._check_observed(schema, owner, observer)
        if schema["type"] == "union":
            self._check_union(schema, owner)
        elif schema["type"] in FIELD_LISTS:
            self._check_fields(schema, owner)
        elif schema["type"] == "json":
            self.has_json_fields = True
        elif schema["type"] in _MAPPINGS and _has_checked_items(schema) and not stops_early_in_dictionaries():
            self.causes.add(f"this pydantic collects every error of a dictionary in {owner}; upgrade pydantic")

        for child in self._children(schema):
            self.visit(child, owner, observer)

    def _check_observed(self, schema: Schema, owner: str, observer: str) -> None:
        cause = f"{observer} makes pydantic collect every error"
        alternative = "use a before or after validator instead"
        checks_extras = schema.get("config", {}).get("extra_fields_behavior") == "forbid" or "extras_schema" in schema
        if schema["type"] in COLLECTIONS and _has_checked_items(schema) and not schema.get("fail_fast"):
            self.causes.add(
                f"{cause} of a {schema['type']} in {owner}; give that Field(fail_fast=True), or {alternative}"
            )
        elif checks_extras:
            self.causes.add(f"{cause} of the extra fields of {owner}; {alternative}")
        elif schema["type"] in FIELD_LISTS and self._is_recursive(schema):
            self.causes.add(f"{cause} of the recursive {owner}; {alternative}")

    def _check_union(self, union: Schema, owner: str) -> None:
        if self._count_readers(union) > COPIES_MAX:
            self.causes.add(f"{owner} has a union of more than {COPIES_MAX} classes; {_DISCRIMINATOR_REMEDY}")
        if not self._is_recursive(union):
            return

        # Even if only one member can recurse, each of the others copies the rest of the body at every level.
        self.causes.add(f"{owner} has a recursive union; {_DISCRIMINATOR_REMEDY}")
        tries = self._count_tries(union, union)
        array_tries = tries.pop(_ITEM, 0)
        tries_for_any_key = tries.pop(_ANY_KEY, 0)
        object_tries = tries_for_any_key + max(tries.values(), default=0)
        self.object_tries = max(self.object_tries, object_tries)
        self.array_tries = max(self.array_tries, array_tries)

    def _check_fields(self, schema: Schema, owner: str) -> None:
        required = [field["schema"] for _, field in _fields_of(schema) if field.get("required", True)]
        candidates = [each for each in required if each["type"] not in ("default", *TAKING_PYTHON_VALUES)]
        if sum(not rejects_marker(each, self._definitions) for each in candidates) > COPIES_MAX:
            self.causes.add(
                f"{owner} has more than {COPIES_MAX} required fields that each copy the body if they are missing; "
                "give them defaults"
            )

    def _count_readers(self, schema: Schema) -> int:
        """Return how many classes and collections try the same value."""
        if schema["type"] in _CONTAINERS:
            return 1
        counts = [self._count_readers(child) for child in self._children(schema)]
        return max(counts) if schema["type"] in _ALTERNATIVES else sum(counts)

    def _count_tries(self, schema: Schema, union: Schema) -> Counter[object]:
        """Count, for each key of a value, the parts of ``schema`` that would validate it and come back to ``union``."""
        tries: Counter[object] = Counter()
        if schema["type"] in FIELD_LISTS:
            for name, field in _fields_of(schema):
                if self._leads_to(field, union):
                    aliases = walk_containers(field.get("validation_alias"))
                    tries.update({name, *(alias for alias in aliases if isinstance(alias, str))})
            if "extras_schema" in schema and self._leads_to(schema["extras_schema"], union):
                tries[_ANY_KEY] += 1
        elif schema["type"] in _CONTAINERS:
            if self._leads_to(schema, union):
                tries[_ANY_KEY if schema["type"] in _MAPPINGS else _ITEM] += 1
        else:
            for child in self._children(schema):
                child_tries = self._count_tries(child, union)
                tries = tries | child_tries if schema["type"] in _ALTERNATIVES else tries + child_tries
        return tries

    def _is_recursive(self, schema: Schema) -> bool:
        return self._leads_to(schema, schema)

    def _leads_to(self, start: Schema, target: Schema) -> bool:
        seen = set()
        pending = self._children(start)
        while pending:
            schema = pending.pop()
            if schema is target:
                return True
            if id(schema) not in seen:
                seen.add(id(schema))
                pending += self._children(schema)
        return False

    def _children(self, schema: Schema) -> list[Schema]:
        if schema["type"] == "definition-ref":
            return [self._definitions[schema["schema_ref"]]]
        return list(_schemas_in([schema.get(key) for key in CHILD_KEYS]))


def _schemas_in(part: Any) -> Iterator[Schema]:
    """Yield the outermost schemas in a collection, and skip its labels."""
    if isinstance(part, dict) and isinstance(part.get("type"), str):
        yield part
    elif isinstance(part, dict | list | tuple):
        for each in part.values() if isinstance(part, dict) else part:
            yield from _schemas_in(each)


def _fields_of(schema: Schema) -> list[tuple[str, Schema]]:
    fields = schema["fields"]
    return list(fields.items()) if isinstance(fields, dict) else [(field["name"], field) for field in fields]


def _class_name(schema: Schema) -> str:
    """Return the name of the class that ``schema`` describes, or "". A model's validators are outside its schema."""
    while "cls" not in schema and "ref" in schema and "schema" in schema:
        schema = schema["schema"]
    return str(getattr(schema.get("cls"), "__name__", ""))


def _has_checked_items(collection: Schema) -> bool:
    """Return whether a collection can have any number of invalid items."""
    if collection["type"] == "tuple" and "variadic_item_index" not in collection:
        return False
    items = _schemas_in([collection.get("items_schema"), collection.get("values_schema")])
    keys = _schemas_in(collection.get("keys_schema"))
    return any(item["type"] != "any" for item in items) or any(key["type"] not in ("any", "str") for key in keys)
