"""Makes up a value that fits a JSON Schema, as a starting point for trying a procedure. Patterns are not matched."""

from __future__ import annotations

import math
from typing import Any, Final

from relay.app.schemas import Schema, SchemaCollection

# A type can contain itself. From the first depth on, an example has only what is required, and at the second it ends.
OPTIONAL_DEPTH_MAX: Final = 5
DEPTH_MAX: Final = 10
ITEMS_MAX: Final = 10
CHARACTERS_MAX: Final = 100

_TEXT_BY_FORMAT: Final = {
    "date": "2030-01-31",
    "date-time": "2030-01-31T12:00:00Z",
    "decimal": "1.5",
    "duration": "PT1M",
    "email": "ann@example.com",
    "time": "12:00:00",
    "uri": "https://example.com/",
    "uuid": "3fa85f64-5717-4562-b3fc-2c963f66afa6",
}


def example_of(schema: Schema, schemas: SchemaCollection, depth: int = 0) -> Any:
    """Return the schema's own first example, or else a simple value within its limits."""
    if not isinstance(schema, dict) or depth > DEPTH_MAX:
        return None
    schema = schemas.resolve(schema) | schema
    given = schema.get("examples") or schema.get("enum")
    if given:
        return given[0]
    if "const" in schema:
        return schema["const"]

    is_deep = depth >= OPTIONAL_DEPTH_MAX
    choices = schema.get("anyOf") or schema.get("oneOf")
    if choices:
        preferred = [choice for choice in choices if (choice.get("type") == "null") == is_deep]
        return example_of((preferred or choices)[0], schemas, depth + 1)

    match schema.get("type"):
        case "object":
            fields = schema.get("properties", {})
            names = [name for name in fields if not is_deep or name in schema.get("required", ())]
            return {name: example_of(fields[name], schemas, depth + 1) for name in names}
        case "array":
            length = min(schema.get("minItems", 0 if is_deep else 1), ITEMS_MAX)
            items = schema.get("prefixItems") or [schema.get("items", {})] * length
            return [example_of(item, schemas, depth + 1) for item in items]
        case "integer" | "number":
            return _number_within(schema)
        case "boolean":
            return False
        case "string":
            text = "text".ljust(min(schema.get("minLength", 0), CHARACTERS_MAX), "t")
            return _TEXT_BY_FORMAT.get(schema.get("format", ""), text[: schema.get("maxLength")])
    return None


def _number_within(schema: Schema) -> float:
    """Return a number near 1 that is within the schema's limits."""
    above: float = schema.get("exclusiveMinimum", -math.inf)
    below: float = schema.get("exclusiveMaximum", math.inf)
    low: float = schema.get("minimum", above + 1)
    high: float = schema.get("maximum", below - 1)
    if low > high:  # The limits are less than a whole step apart.
        low = high = (schema.get("minimum", above) + schema.get("maximum", below)) / 2
    return min(max(1, low), high)
