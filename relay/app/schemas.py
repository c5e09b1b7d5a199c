"""Converts the annotations of handlers to JSON Schema.

The library that decodes an annotation also describes it. This module merges their definitions, and removes all
defaults, because a default may be a secret.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

import msgspec

from relay.wire.protobuf_bodies import is_message_class
from relay.wire.pydantic_bodies import Validator, find_validator
from relay.wire.type_hints import members_of, parts_of

Schema = dict[str, Any]

REFERENCE_PREFIX: Final = "#/components/schemas/"

# The keywords of JSON Schema whose values are a schema, a list of schemas, or schemas by name.
_SINGLE: Final = ("items", "additionalProperties", "propertyNames", "contains", "contentSchema", "not")
_LISTED: Final = ("anyOf", "oneOf", "allOf", "prefixItems")
_NAMED: Final = ("properties", "patternProperties")


class SchemaCollection:
    """Describes annotations, and collects the definitions to which their schemas refer in ``components``."""

    def __init__(self) -> None:
        self.components: dict[str, Schema] = {}

    def describe(self, annotation: Any, is_result: bool = False) -> Schema:
        """Return the schema of ``annotation``. One that cannot be described allows any value.

        Args:
            is_result: Whether relay encodes such values. A field with a default is then always present.
        """
        # Two classes may have the same name, and one class may have different schemas as argument and as result.
        suffixes = itertools.chain(("", "-Output") if is_result else ("",), (f"-{n}" for n in itertools.count(2)))
        sends_defaults = is_result and not any(map(_omits_defaults, parts_of(annotation)))
        while True:
            suffix = next(suffixes)
            schema, definitions = self._generate(annotation, is_result, REFERENCE_PREFIX + "{}" + suffix)
            for each in (schema, *definitions.values()):
                _normalize(each, sends_defaults)
            named = {name + suffix: definition for name, definition in definitions.items()}
            if all(self.components.get(name, definition) == definition for name, definition in named.items()):
                self.components |= named
                return schema

    def resolve(self, schema: Schema) -> Schema:
        """Return the definition to which ``schema`` refers, or else ``schema`` itself."""
        return self.components.get(schema.get("$ref", "").removeprefix(REFERENCE_PREFIX), schema)

    def _generate(self, annotation: Any, is_result: bool, template: str) -> tuple[Schema, dict[str, Schema]]:
        validator = find_validator(annotation)
        if validator is not None:
            return _generate_with_pydantic(validator, is_result, template.format("{model}"))

        hook = partial(self._describe_custom_class, is_result)
        try:
            (schema,), definitions = msgspec.json.schema_components(
                [annotation], schema_hook=hook, ref_template=template.format("{name}")
            )
        except (AttributeError, NameError, SyntaxError, TypeError):
            # msgspec can encode a union of untagged structs, but neither decode nor describe it.
            members = members_of(annotation)
            if len(members) == 1:
                return {}, {}
            return {"anyOf": [self.describe(member, is_result) for member in members]}, {}
        return schema, definitions

    def _describe_custom_class(self, is_result: bool, cls: type) -> Schema:
        if find_validator(cls) is not None:
            return self.describe(cls, is_result)
        if is_message_class(cls) and not cls.__module__.startswith("google.protobuf."):
            return {"type": "object", "description": f"The Protobuf message {cls.__name__}, in its JSON mapping."}
        return {"description": f"A value of the type {cls.__name__}."}


def _generate_with_pydantic(validator: Validator, is_result: bool, template: str) -> tuple[Schema, dict[str, Schema]]:
    from pydantic import PydanticUserError, TypeAdapter
    from pydantic.json_schema import GenerateJsonSchema, JsonSchemaMode

    class Generator(GenerateJsonSchema):
        # The warning about such a default would write it to the log.
        ignored_warning_kinds = {"skipped-choice", "non-serializable-default"}

    mode: JsonSchemaMode = "serialization" if is_result else "validation"
    try:
        schemas, document = TypeAdapter.json_schemas(
            [("", mode, validator.adapter)],
            by_alias=validator.has_models or not is_result,
            ref_template=template,
            schema_generator=Generator,
        )
    except PydanticUserError:
        return {}, {}
    return schemas["", mode], document.get("$defs", {})


def _omits_defaults(part: Any) -> bool:
    return isinstance(part, type) and issubclass(part, msgspec.Struct) and part.__struct_config__.omit_defaults


def _normalize(schema: Schema, sends_defaults: bool) -> None:
    """Remove the defaults from ``schema`` and its subschemas, and spell out what TypeScript's generator needs."""
    if sends_defaults and "properties" in schema:
        required = schema.get("required", ())
        fields = schema["properties"].items()
        schema["required"] = [name for name, field in fields if name in required or "default" in field]
    # Without this keyword, the generator takes a dictionary for an object that must be empty.
    if schema.get("type") == "object" and "properties" not in schema:
        schema.setdefault("additionalProperties", True)
    schema.pop("default", None)
    for subschema in _subschemas(schema):
        if isinstance(subschema, dict):
            _normalize(subschema, sends_defaults)


def _subschemas(schema: Schema) -> Iterator[Any]:
    yield from (schema[keyword] for keyword in _SINGLE if keyword in schema)
    for keyword in _LISTED:
        yield from schema.get(keyword, ())
    for keyword in _NAMED:
        yield from schema.get(keyword, {}).values()
