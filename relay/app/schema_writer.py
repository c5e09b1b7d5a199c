"""Writes the JSON Schema of one annotation, from the shapes by which results are also sent.

pydantic describes the parts that it reads or writes, and msgspec the plain values and their constraints. The records
and unions around them are described here, because neither library supports all of them. No default is included,
because a default may be a secret.
"""

from __future__ import annotations

import base64
import datetime
import inspect
import re
import typing
from types import NoneType
from typing import Annotated, Any, Final

import msgspec

from relay.app.pattern_examples import CHARACTERS_MAX
from relay.app.schema_graph import (
    REFERENCE_PREFIX,
    TIME_EXAMPLES,
    Definition,
    Schema,
    definitions_in,
    link,
    resolve,
    walk,
)
from relay.wire.typed.protobuf_bodies import is_message_class
from relay.wire.typed.pydantic_bodies import Validator
from relay.wire.typed.results.fields import Field
from relay.wire.typed.results.shapes import (
    AliasShape,
    AnnotatedShape,
    ArrayShape,
    MappingShape,
    RecordShape,
    Shape,
    TupleShape,
    UnionShape,
    shape_of,
)
from relay.wire.typed.type_hints import UNRESOLVED, is_custom_class, members_of

_TIME_FORMATS: Final = {datetime.datetime: "date-time", datetime.time: "time"}


def write_schema(annotation: Any, is_result: bool) -> Schema:
    """Return the schema of a result, or else of an argument.

    A part that cannot be described allows any value.
    """
    schema = _SchemaWriter(is_result).describe(shape_of(annotation), is_outermost=True)
    for root in (schema, *(definition.schema for definition in definitions_in(schema))):
        for part in walk(root):
            _suit_generators(part)
    return schema


def name_of(annotation: Any) -> str:
    """Return the name of a class, with its generic arguments, in the characters that OpenAPI allows."""
    return re.sub(r"[^a-zA-Z0-9.\-_]", "_", _title_of(annotation))


def _describe_opaque_class(cls: type) -> Schema:
    """Return the schema of a class that neither msgspec nor pydantic knows."""
    if is_message_class(cls) and not cls.__module__.startswith("google.protobuf."):
        return {"type": "object", "description": f"The Protobuf message {cls.__name__}, in its JSON mapping."}
    return {"description": f"A value of the type {cls.__name__}."}


def _suit_generators(schema: Schema) -> None:
    """Remove the default from one schema, and spell it so that the generators of clients understand it."""
    schema.pop("default", None)
    # openapi-typescript takes a bare object for one that must be empty.
    if schema.get("type") == "object" and "properties" not in schema:
        schema.setdefault("additionalProperties", True)
    # openapi-python-client rejects a bare array, and a whole document in which ``items`` is false.
    if schema.get("items") is False:
        del schema["items"]
    if schema.get("type") == "array" and "prefixItems" not in schema:
        schema.setdefault("items", {})
    if "discriminator" in schema and not _is_valid_discriminator(schema["discriminator"]):
        del schema["discriminator"]
    # If a function chooses the member, a value may well fit several.
    if "oneOf" in schema and not schema.keys() & {"discriminator", "anyOf"}:
        schema["anyOf"] = schema.pop("oneOf")


class _SchemaWriter:
    def __init__(self, is_result: bool) -> None:
        self._is_result = is_result
        self._records: dict[Shape, Definition] = {}
        self._open_aliases: dict[Shape, Definition | None] = {}

    def describe(self, shape: Shape, metadata: tuple[msgspec.Meta, ...] = (), is_outermost: bool = False) -> Schema:
        # Inside msgspec's types, pydantic gets only its own classes, unless the traversal hands it more.
        if is_outermost or self._is_result or is_custom_class(shape.annotation):
            validator = shape.validator if is_outermost else shape.nested_validator
            if validator is not None:
                return self._describe_with_pydantic(validator) | _documentation_in(metadata)

        match shape:
            case AnnotatedShape():
                own = tuple(each for each in shape.metadata if isinstance(each, msgspec.Meta))
                return self.describe(shape.inner, own + metadata)
            case AliasShape():
                return self._describe_alias(shape, metadata)
            case RecordShape():
                return _documentation_in(metadata) | {"$ref": self._define_record(shape)}
            case UnionShape():
                return _documentation_in(metadata) | self._describe_union(shape)
            case ArrayShape():
                return _describe_with_msgspec(shape.cls, metadata) | {"items": self.describe(shape.item)}
            case TupleShape():
                items = [self.describe(item) for item in shape.items]
                return _documentation_in(metadata) | _describe_positions(items, len(items), is_closed=True)
            case MappingShape():
                outline = _describe_with_msgspec(dict[shape.key.annotation, Any], metadata)  # type: ignore[name-defined]
                return outline | {"type": "object", "additionalProperties": self.describe(shape.item) or True}

        schema = _describe_with_msgspec(shape.annotation, metadata)
        if shape.cls in _TIME_FORMATS and "format" not in schema:
            example = TIME_EXAMPLES[_TIME_FORMATS[shape.cls]]
            is_naive = any(meta.tz is False for meta in metadata)
            schema.setdefault("examples", [example.removesuffix("Z") if is_naive else example])
        elif schema.get("contentEncoding") == "base64" and "maxLength" in schema and metadata:
            # The length of the text does not say how much padding it needs.
            schema.setdefault("examples", [_base64_example(max(meta.min_length or 0 for meta in metadata))])
        return schema

    def _describe_with_pydantic(self, validator: Validator) -> Schema:
        from relay.app import pydantic_schemas  # It imports pydantic, which is optional.

        schema, components = pydantic_schemas.generate(validator, self._is_result)
        reads_base64 = not self._is_result and validator.reads_base64
        for root in (schema, *components.values()):
            for part in walk(root):
                if reads_base64 and part.get("format") == "binary" and part.keys() & {"minLength", "maxLength"}:
                    part.setdefault("examples", [_base64_example(part.get("minLength", 0))])
        return link(schema, components)

    def _describe_alias(self, shape: AliasShape, metadata: tuple[msgspec.Meta, ...]) -> Schema:
        """Describe the type behind an alias. It gets a definition only if it refers to itself."""
        if shape in self._open_aliases:
            self._open_aliases[shape] = self._open_aliases[shape] or Definition(name_of(shape.annotation))
            return {"$ref": self._open_aliases[shape]}

        self._open_aliases[shape] = None
        schema = self.describe(shape.inner, metadata)
        definition = self._open_aliases.pop(shape)
        if definition is None:
            return schema
        definition.schema = schema
        return {"$ref": definition}

    def _describe_union(self, shape: UnionShape) -> Schema:
        members = [member for member in shape.members if member.cls is not msgspec.UnsetType]
        tagged = [
            member for member in members if isinstance(member, RecordShape) and member.tag and not member.is_array
        ]
        tag_fields = {key for member in tagged for key in member.tag}
        if len(tag_fields) != 1 or len({tuple(member.tag.values()) for member in tagged}) < max(len(tagged), 2):
            tagged = []

        choices = [self.describe(each) for each in members if each not in tagged and each.annotation is not NoneType]
        if tagged:
            [key] = tag_fields
            mapping = {member.tag[key]: self._define_record(member) for member in tagged}
            references = [{"$ref": definition} for definition in mapping.values()]
            choices.append({"anyOf": references, "discriminator": {"propertyName": key, "mapping": mapping}})
        if any(member.annotation is NoneType for member in members):
            choices.append({"type": "null"})
        return choices[0] if len(choices) == 1 else {"anyOf": choices}

    def _define_record(self, shape: RecordShape) -> Definition:
        if shape in self._records:
            return self._records[shape]
        definition = self._records[shape] = Definition(name_of(shape.annotation))

        fields = [
            each for each in shape.fields.values() if not (each.is_computed or (each.is_excluded and self._is_result))
        ]
        properties = {key: {"enum": [tag]} for key, tag in shape.tag.items()}
        properties |= {field.key: self.describe(shape.field_shapes[field.name]) for field in fields}
        required = [*shape.tag, *(field.key for field in fields if self._is_always_present(shape, field))]

        schema: Schema = {"title": _title_of(shape.annotation)}
        docstring = inspect.cleandoc(shape.record_class.__doc__ or "")
        # The docstring that Python makes up for a dataclass quotes its defaults.
        if docstring and not re.fullmatch(r"\w+\(.*\)", docstring, re.DOTALL):
            schema["description"] = docstring
        if shape.is_array:
            is_closed = shape.forbids_unknown or issubclass(shape.cls, tuple)
            schema |= _describe_positions(list(properties.values()), len(required), is_closed)
        else:
            schema |= {"type": "object", "properties": properties, "required": required}
            if shape.forbids_unknown:
                schema["additionalProperties"] = False
        definition.schema = schema
        return definition

    def _is_always_present(self, shape: RecordShape, field: Field) -> bool:
        if not self._is_result or shape.omits_defaults or shape.is_array:
            return field.is_required
        may_be_unset = msgspec.UnsetType in members_of(field.annotation)
        return (field.is_required or field.create_default is not None) and not may_be_unset


def _describe_with_msgspec(annotation: Any, metadata: tuple[msgspec.Meta, ...]) -> Schema:
    try:
        (schema,), components = msgspec.json.schema_components(
            [Annotated[annotation, *metadata] if metadata else annotation],
            schema_hook=_describe_opaque_class,
            ref_template=REFERENCE_PREFIX + "{name}",
        )
    except UNRESOLVED:
        return {}
    return link(schema, components)


def _documentation_in(metadata: tuple[msgspec.Meta, ...]) -> Schema:
    return _describe_with_msgspec(Any, metadata) if metadata else {}


def _describe_positions(items: list[Schema], length_min: int, is_closed: bool) -> Schema:
    schema: Schema = {"type": "array", "minItems": length_min}
    if items:
        schema["prefixItems"] = items
    if is_closed:
        schema["maxItems"] = len(items)
    return schema


def _base64_example(length: int) -> str:
    return base64.b64encode(bytes(min(length, CHARACTERS_MAX))).decode()


def _title_of(annotation: Any) -> str:
    origin = typing.get_origin(annotation)
    if origin is None:
        return str(annotation.__name__)
    arguments = (each.__name__ if isinstance(each, type) else repr(each) for each in typing.get_args(annotation))
    # The address of a function in ``Annotated`` would give the type another name in each process.
    return re.sub(r" at 0x[0-9a-fA-F]+", "", f"{origin.__name__}[{', '.join(arguments)}]")


def _is_valid_discriminator(discriminator: Any) -> bool:
    """Return whether each tag is a string that leads to one definition, which is all that OpenAPI provides for."""
    if not isinstance(discriminator, dict):
        return False
    for target in discriminator.get("mapping", {}).values():
        if not isinstance(target, Definition):
            return False
        tag = resolve(target.schema.get("properties", {}).get(discriminator["propertyName"], {}))
        if not all(isinstance(value, str) for value in tag.get("enum", [tag.get("const")])):
            return False
    return True
