"""Derives the ``.proto`` file from the admin schema, with the same names, field numbers and descriptions.

=====================  ===============================================================================================
admin schema           ``.proto`` file
=====================  ===============================================================================================
``session.list``       ``rpc SessionList``
a struct               a message with the same name, and the field numbers given to ``schema.base.field``
any JSON value         a ``string`` of JSON text, which preserves every number and is passed on unchanged
a string literal type  a ``string`` with the choices in its comment, so that older clients accept new values
a non-zero default     an ``optional`` field; the default applies when it is absent
=====================  ===============================================================================================
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

from msgspec import inspect

from relay.admin.schema.base import Operation
from relay.admin.schema.catalog import OPERATIONS
from relay.wire.grpc_shapes import FRAMES, SESSION
from relay.wire.protobuf import Field, File, Label, MessageDefinition, Method, Service

PACKAGE: Final = FRAMES.package
JSON: Final = "JSON"
"""A placeholder type name for fields that hold any JSON value. It becomes ``string`` in the ``.proto`` file."""
LIST: Final = "Texts"
"""The message that wraps a list of strings, because a map value cannot be a repeated field."""
DESCRIPTION: Final = (
    "relay's gRPC API, generated from its admin operations (docs/integrations/grpc.md). Field numbers never "
    "change; later "
    "versions may add fields."
)


def unwrap_type(type_info: inspect.Type) -> inspect.Type:
    """Strip the metadata from a type, and unwrap it if it is optional."""
    while isinstance(type_info, inspect.Metadata):
        type_info = type_info.type
    if isinstance(type_info, inspect.UnionType):
        members = [member for member in type_info.types if not isinstance(member, inspect.NoneType)]
        if len(members) == 1:
            return unwrap_type(members[0])
    return type_info


def type_of(type_info: inspect.Type) -> tuple[str, Label]:
    """Return the Protocol Buffers type and label for ``type_info``. Raise ``TypeError`` if there is none."""
    match unwrap_type(type_info):
        case inspect.StrType() | inspect.LiteralType():
            return "string", ""
        case inspect.IntType():
            return "int64", ""
        case inspect.FloatType():
            return "double", ""
        case inspect.BoolType():
            return "bool", ""
        case inspect.BytesType():
            return "bytes", ""
        case inspect.AnyType():
            return JSON, ""
        case inspect.StructType(cls=struct):
            return struct.__name__, ""
        case inspect.VarTupleType(item_type=item_type):
            kind, label = type_of(item_type)
            if not label:
                return kind, "repeated"
        case inspect.DictType(value_type=value_type):
            kind, label = type_of(value_type)
            if not label:
                return kind, "map"
            if (kind, label) == ("string", "repeated"):
                return LIST, "map"
    raise TypeError(f"Protocol Buffers has no type for {type_info}")


def fields_of(struct: type) -> tuple[tuple[inspect.Field, Field], ...]:
    """Return each field of ``struct``, paired with its Protocol Buffers definition."""
    return tuple((field, _proto_field(struct, field)) for field in collect_structs()[struct].fields)


def _proto_field(struct: type, field: inspect.Field) -> Field:
    assert isinstance(field.type, inspect.Metadata), f"{struct.__name__}.{field.name} has no number"
    number = (field.type.extra or {})["number"]
    kind, label = type_of(field.type)
    # A field with neither a default nor a factory is UNSET when absent.
    if not label and not field.required and (field.default or field.default is None):
        label = "optional"
    proto_type = "string" if kind == JSON else kind
    return Field(number, field.name, proto_type, _label(kind, label), _field_description(field, kind))


def _label(kind: str, label: Label) -> Label:
    """Return the field's label, omitting ``optional`` if the field's type is a message.

    Protocol Buffers always tracks whether such a field is present.
    """
    is_scalar = kind in (JSON, "string", "int64", "double", "bool", "bytes")
    if label == "optional" and not is_scalar:
        return ""
    return label


def _field_description(field: inspect.Field, kind: str) -> str:
    """Return a field's description, adapted for gRPC."""
    assert isinstance(field.type, inspect.Metadata)
    json_schema = field.type.extra_json_schema or {}
    description = str(json_schema.get("description", "")).replace("; base64 in JSON", "")

    type_info = unwrap_type(field.type)
    if kind == JSON:
        description += ", as JSON text"
    elif isinstance(type_info, inspect.LiteralType):
        description += f": {', '.join(str(choice) for choice in type_info.values if choice)}"

    if not field.required and isinstance(field.default, str | int | float) and field.default:
        default = "true" if field.default is True else field.default
        description += f" (default: {default})"
    return description[:1].upper() + description[1:]


@cache
def collect_structs() -> dict[type, inspect.StructType]:
    """Return every struct used in requests and replies, in catalog order.

    Raise ``TypeError`` if two have the same name.
    """
    result: dict[type, inspect.StructType] = {}

    def add(type_info: inspect.Type) -> None:
        type_info = unwrap_type(type_info)
        if isinstance(type_info, inspect.VarTupleType):
            add(type_info.item_type)
        elif isinstance(type_info, inspect.DictType):
            add(type_info.value_type)
        elif isinstance(type_info, inspect.StructType) and type_info.cls not in result:
            result[type_info.cls] = type_info
            for field in type_info.fields:
                add(field.type)

    # Inspect all types in one call. Otherwise a nested struct is inspected again for each type that contains it.
    top_level = [struct for operation in OPERATIONS.values() for struct in (operation.request, operation.reply)]
    for struct_info in inspect.multi_type_info(top_level):
        add(struct_info)

    names = [struct.__name__ for struct in result]
    duplicates = sorted({name for name in names if names.count(name) > 1})
    if duplicates:
        raise TypeError(f"several structs have the name {', '.join(duplicates)}")
    return result


def method_name(operation: Operation[Any, Any]) -> str:
    """Return an operation's gRPC method name, such as ``SessionList`` for ``session.list``."""
    return "".join(word.capitalize() for word in operation.name.split("."))


def build_proto_file() -> File:
    """Build the definition of the whole ``.proto`` file."""
    methods = [
        Method(
            method_name(operation),
            operation.request.__name__,
            operation.reply.__name__,
            f"{operation.about} Role: {operation.permission}.",
            answers=operation.is_streaming,
        )
        for operation in OPERATIONS.values()
    ]

    proto_messages = []
    for struct in collect_structs():
        fields = tuple(proto_field for _, proto_field in fields_of(struct))
        proto_messages.append(MessageDefinition(struct.__name__, fields, (struct.__doc__ or "").strip()))
    if any(field.type == LIST for message in proto_messages for field in message.fields):
        description = "A list of strings, used as a map value."
        proto_messages.append(MessageDefinition(LIST, (Field(1, "texts", "string", "repeated"),), description))

    service = Service("Relay", (*methods, SESSION), "A node's admin operations, and client sessions.")
    return File("relay.proto", PACKAGE, (*proto_messages, *FRAMES.shapes), service, DESCRIPTION)
