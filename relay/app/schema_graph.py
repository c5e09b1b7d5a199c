"""JSON Schemas whose references are objects, so that types can be compared before they are given names."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from typing import Any, Final

Schema = dict[str, Any]

REFERENCE_PREFIX: Final = "#/components/schemas/"
TIME_EXAMPLES: Final = {"date-time": "2030-01-31T12:00:00Z", "time": "12:00:00Z"}
"""msgspec gives no format to a time whose zone is optional, so such a schema gets one of these examples instead."""

# The keywords of JSON Schema whose values are a schema, a list of schemas, or schemas by name.
_SINGLE: Final = ("items", "additionalProperties", "propertyNames", "contains", "contentSchema", "not")
_LISTED: Final = ("anyOf", "oneOf", "allOf", "prefixItems")
_NAMED: Final = ("properties", "patternProperties")


@dataclasses.dataclass(eq=False)
class Definition:
    """One form of a named type. It stands wherever a published schema has the text of a reference.

    Attributes:
        name: The type's own name, without a suffix.
    """

    name: str
    schema: Schema = dataclasses.field(default_factory=dict)

    @cached_property
    def meaning(self) -> str:
        """A text that is equal for definitions of the same name and values, whichever library has written them."""
        reachable = definitions_in(self)
        return "\n".join([self._own_meaning, *sorted({each._own_meaning for each in reachable})])

    @cached_property
    def _own_meaning(self) -> str:
        schema = replace_definitions(self.schema, lambda definition: definition.name)
        schema.pop("description", None)
        for part in reversed(list(walk(schema))):
            _remove_spelling(part)
        return json.dumps([self.name, schema], sort_keys=True, default=repr)


def walk(schema: Any) -> Iterator[Schema]:
    """Yield ``schema`` and then its subschemas, without following references."""
    if not isinstance(schema, dict):
        return
    yield schema
    subschemas = [schema.get(keyword) for keyword in _SINGLE]
    for keyword in _LISTED:
        subschemas += schema.get(keyword, ())
    for keyword in _NAMED:
        subschemas += schema.get(keyword, {}).values()
    for subschema in subschemas:
        yield from walk(subschema)


def resolve(schema: Schema) -> Schema:
    """Return ``schema`` together with the keywords of the definition to which it refers."""
    target = schema.get("$ref")
    return resolve(target.schema) | schema if isinstance(target, Definition) else schema


def link(schema: Schema, components: Mapping[str, Schema]) -> Schema:
    """Return a copy of a library's schema, in which each reference to one of ``components`` is a ``Definition``."""
    definitions = {REFERENCE_PREFIX + name: Definition(name) for name in components}

    def look_up(leaf: Any) -> Any:
        return definitions.get(leaf, leaf) if isinstance(leaf, str) else leaf

    for definition in definitions.values():
        definition.schema = _map_leaves(components[definition.name], look_up)
    return dict(_map_leaves(schema, look_up))


def definitions_in(value: Any) -> list[Definition]:
    """Return the definitions to which ``value`` refers, directly or through others."""
    found: dict[Definition, None] = {}
    pending = [value]
    for current in pending:
        if isinstance(current, dict):
            pending += current.values()
        elif isinstance(current, list):
            pending += current
        elif isinstance(current, Definition) and current not in found:
            found[current] = None
            pending.append(current.schema)
    return list(found)


def replace_definitions(schema: Schema, replace: Callable[[Definition], str]) -> Schema:
    """Return a copy of ``schema`` with a text in place of each definition."""
    return dict(_map_leaves(schema, lambda leaf: replace(leaf) if isinstance(leaf, Definition) else leaf))


def _map_leaves(value: Any, function: Callable[[Any], Any]) -> Any:
    if isinstance(value, dict):
        return {key: _map_leaves(item, function) for key, item in value.items()}
    if isinstance(value, list):
        return [_map_leaves(item, function) for item in value]
    return function(value)


def _remove_spelling(schema: Schema) -> None:
    """Remove the differences between the ways in which msgspec and pydantic say the same thing."""
    schema.pop("title", None)
    if "const" in schema:
        schema["enum"] = [schema.pop("const")]
    if "enum" in schema:
        schema.pop("type", None)
    if schema.get("format") in TIME_EXAMPLES:
        schema.setdefault("examples", [TIME_EXAMPLES[schema.pop("format")]])
    for keyword in ("enum", "required", "anyOf"):
        items = schema.pop(keyword, None)
        if isinstance(items, list) and items:
            schema[keyword] = sorted(items, key=lambda item: json.dumps(item, sort_keys=True, default=repr))
