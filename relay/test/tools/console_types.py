"""Generates TypeScript declarations from the admin operation table, for type-checking the console."""

from __future__ import annotations

import json
from typing import Any

import msgspec

from relay.admin.schema.catalog import OPERATIONS

NAMES = {"string": "string", "integer": "number", "number": "number", "boolean": "boolean", "null": "null"}
Schema = dict[str, Any]


def declarations() -> str:
    """Return the ``Requests`` and ``Replies`` interfaces, keyed by operation, and the types that they use."""
    operations = OPERATIONS.values()
    types = [each.request for each in operations] + [each.reply for each in operations]
    found, components = msgspec.json.schema_components(types, ref_template="{name}")
    half = len(operations)
    parts = [
        f"export type {name} = {_type(schema, name in _replies(components, found[half:]))};"
        for name, schema in components.items()
    ]
    for title, schemas in (("Requests", found[:half]), ("Replies", found[half:])):
        rows = [f"  {json.dumps(name)}: {_type(schema)};" for name, schema in zip(OPERATIONS, schemas, strict=True)]
        parts.append("\n".join([f"export interface {title} {{", *rows, "}"]))
    return "\n".join(parts) + "\n"


def _replies(components: dict[str, Schema], schemas: Any) -> set[str]:
    """Return the names of the types that occur in replies. The node always sends all their fields."""
    known: set[str] = set()
    waiting = list(schemas)
    while waiting:
        schema = waiting.pop()
        name = schema.get("$ref")
        if name is not None and name not in known:
            known.add(name)
            waiting.append(components[name])
        waiting += [each for each in schema.get("properties", {}).values() if isinstance(each, dict)]
        waiting += [*schema.get("anyOf", ()), *([schema["items"]] if isinstance(schema.get("items"), dict) else [])]
    return known


def _type(schema: Schema, whole: bool = False) -> str:
    """Return the TypeScript type for a JSON Schema. With ``whole``, fields that have a default are required too."""
    if "$ref" in schema:
        return str(schema["$ref"])
    if "enum" in schema:
        return " | ".join(map(json.dumps, schema["enum"]))
    if "type" not in schema:
        several = [each for each in schema.get("anyOf", ()) if "$ref" in each or "type" in each or "enum" in each]
        return " | ".join(_type(each) for each in several) or "unknown"
    if schema["type"] == "array":
        return f"readonly ({_type(schema.get('items') or {})})[]"
    if schema["type"] != "object":
        return NAMES[schema["type"]]
    if "properties" not in schema:
        more = schema.get("additionalProperties")
        return f"Record<string, {_type(more) if isinstance(more, dict) else 'unknown'}>"
    required = schema.get("required", ())
    return (
        "{"
        + " ".join(
            f"{json.dumps(name)}{'' if whole or name in required else '?'}: {_type(each)};"
            for name, each in schema["properties"].items()
        )
        + "}"
    )
