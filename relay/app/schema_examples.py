"""Makes up a value that fits a JSON Schema, as a starting point for trying a procedure.

The value may not satisfy the application's own validators, or a regular expression with lookarounds. Such a field
should declare ``examples``.
"""

from __future__ import annotations

import json
import math
from typing import Any, Final

from relay.app.pattern_examples import CHARACTERS_MAX, text_matching
from relay.app.schema_graph import TIME_EXAMPLES, Schema, resolve

# A type can contain itself. From the first depth on, an example has only what is required, and at the second it ends.
OPTIONAL_DEPTH_MAX: Final = 5
DEPTH_MAX: Final = 32
VALUES_MAX: Final = 10_000

_TEXT_BY_FORMAT: Final = {
    **TIME_EXAMPLES,
    **dict.fromkeys(("base64", "base64url"), "dGV4dA=="),
    **dict.fromkeys(("email", "name-email"), "ann@example.com"),
    **dict.fromkeys(("ipv4", "ipvanyaddress", "ipv4interface", "ipvanyinterface"), "192.0.2.1"),
    **dict.fromkeys(("ipv4network", "ipvanynetwork"), "192.0.2.0/24"),
    **dict.fromkeys(("ipv6", "ipv6interface"), "2001:db8::1"),
    **{f"uuid{version}": f"3fa85f64-5717-{version}562-b3fc-2c963f66afa6" for version in range(1, 9)},
    "date": "2030-01-31",
    "decimal": "1.5",
    "duration": "PT1M",
    "fraction": "1/2",
    "ipv6network": "2001:db8::/32",
    "partial-time": "12:00:00",
    "uri": "https://example.com/",
    "uuid": "3fa85f64-5717-4562-b3fc-2c963f66afa6",
    "zoneinfo": "UTC",
}


def example_of(schema: Schema) -> Any:
    """Return the schema's own first example, or else a simple value within its limits."""
    return _ExampleWriter().write(schema, depth=0, variant=0)


class _ExampleWriter:
    def __init__(self) -> None:
        self._values_left = VALUES_MAX

    def write(self, schema: Any, depth: int, variant: int) -> Any:
        """Return an example. Each ``variant`` gives another one if possible, for the items of a set."""
        self._values_left -= 1
        if not isinstance(schema, dict) or depth > DEPTH_MAX or self._values_left < 0:
            return None
        schema = resolve(schema)
        given = schema.get("examples") or schema.get("enum")
        if given and isinstance(given, list):
            return given[variant % len(given)]
        if "const" in schema:
            return schema["const"]

        is_deep = depth >= OPTIONAL_DEPTH_MAX
        choices = schema.get("anyOf") or schema.get("oneOf")
        if choices:
            chosen = min(choices, key=_count_references if is_deep else lambda choice: choice.get("type") == "null")
            return self.write(chosen, depth + 1, variant)

        match schema.get("type"):
            case "object":
                return self._write_object(schema, depth + 1, variant, is_deep)
            case "array":
                length = min(schema.get("minItems", 0 if is_deep else 1), schema.get("maxItems", VALUES_MAX))
                items = schema.get("prefixItems") or [schema.get("items", {})] * min(length, self._values_left)
                step = 1 if schema.get("uniqueItems") else 0
                return [self.write(item, depth + 1, variant + step * index) for index, item in enumerate(items)]
            case "integer" | "number":
                return _number_within(schema, variant)
            case "boolean":
                return bool(variant % 2)
            case "string" if "contentSchema" in schema:
                return json.dumps(self.write(schema["contentSchema"], depth + 1, variant))
            case "string":
                return _text_within(schema, variant)
        return None

    def _write_object(self, schema: Schema, depth: int, variant: int, is_deep: bool) -> dict[str, Any]:
        fields = schema.get("properties", {})
        names = [name for name in fields if not is_deep or name in schema.get("required", ())]
        example = {name: self.write(fields[name], depth, variant) for name in names}

        # A key whose type is not described may be a number or a text. Digits suit both.
        keys = {"type": "string"} | schema["propertyNames"] if "propertyNames" in schema else {"type": "integer"}
        values = schema.get("additionalProperties")
        if schema.get("patternProperties"):
            pattern, values = next(iter(schema["patternProperties"].items()))
            keys |= {"type": "string", "pattern": pattern}
        for index in range(min(schema.get("minProperties", 0) - len(example), self._values_left)):
            example[str(self.write(keys, depth, index))] = self.write(values, depth, variant)
        return example


def _count_references(choice: Schema) -> int:
    """Estimate how far a member of a union leads, so that the example of a recursive type comes to an end."""
    if choice.get("type") == "null":
        return -1
    schema = resolve(choice)
    required = [field for name, field in schema.get("properties", {}).items() if name in schema.get("required", ())]
    return sum(bool(part.keys() & {"$ref", "anyOf", "oneOf"}) for part in (choice, *required))


def _text_within(schema: Schema, variant: int) -> str:
    if schema.get("format") in _TEXT_BY_FORMAT:
        return _TEXT_BY_FORMAT[schema["format"]]
    length_min = min(schema.get("minLength", 0), CHARACTERS_MAX)
    text = f"{variant or ''}text".ljust(length_min, "t")[: schema.get("maxLength")]
    return text_matching(schema["pattern"], text, length_min + variant) if "pattern" in schema else text


def _number_within(schema: Schema, variant: int) -> float:
    """Return a number near 1 that is within the schema's limits."""
    step: float = schema.get("multipleOf", 1)
    above: float = schema.get("exclusiveMinimum", -math.inf)
    below: float = schema.get("exclusiveMaximum", math.inf)
    low: float = max(above, schema.get("minimum", above))
    high: float = min(below, schema.get("maximum", below))
    nearest = int(min(max(1, low), high) // step)
    counts = (*range(nearest, nearest + variant + 2), *range(nearest - 1, nearest - variant - 2, -1))
    allowed: list[float] = [
        count * step for count in counts if low <= count * step <= high and above < count * step < below
    ]
    if not allowed:  # The limits are less than a whole step apart.
        return (low + high) / 2 if math.isfinite(low + high) else 2 * nearest * step
    return allowed[variant % len(allowed)]
