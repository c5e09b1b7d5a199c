"""The table of operations as a ``.proto`` file: names, numbers and sentences are the table's own.

=====================  ===============================================================================================
in the table           in the file
=====================  ===============================================================================================
``session.list``       ``rpc SessionList``
a struct               a message of its name; the numbers of its fields are those of ``row.field``
any JSON value         ``string``: JSON text, which keeps every number and is copied as it is
a choice of texts      ``string``, with the choices in the comment: older programs take new ones
a default that is not  ``optional``: what is not given has it
the type's zero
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
"""What stands for any value until the field is made; no message has this name."""
LIST: Final = "Texts"
"""A list of texts where Protocol Buffers have no place for a list: as a value of a map."""
ABOUT: Final = (
    "relay's API for gRPC, made from its table of operations (docs/grpc.md). Fields keep their numbers in all later "
    "versions; new ones may come."
)


def bare(shape: inspect.Type) -> inspect.Type:
    """Without what is said about it, and without None, which stands for "not given"."""
    while isinstance(shape, inspect.Metadata):
        shape = shape.type
    if isinstance(shape, inspect.UnionType):
        left = [each for each in shape.types if not isinstance(each, inspect.NoneType)]
        if len(left) == 1:
            return bare(left[0])
    return shape


def type_of(shape: inspect.Type) -> tuple[str, Label]:
    """Its type and label. Raises ``TypeError`` for what Protocol Buffers cannot say."""
    match bare(shape):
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
        case inspect.StructType() as found:
            return found.cls.__name__, ""
        case inspect.VarTupleType() as found:
            kind, label = type_of(found.item_type)
            if not label:
                return kind, "repeated"
        case inspect.DictType() as found:
            kind, label = type_of(found.value_type)
            if not label:
                return kind, "map"
            if (kind, label) == ("string", "repeated"):
                return LIST, "map"
    raise TypeError(f"there is no type of Protocol Buffers for {shape}")


def fields_of(struct: type) -> tuple[tuple[inspect.Field, Field], ...]:
    """The fields of a struct of the table, as they are and as they are written."""
    return tuple((each, _written(struct, each)) for each in structs()[struct].fields)


def _written(struct: type, field: inspect.Field) -> Field:
    assert isinstance(field.type, inspect.Metadata), f"{struct.__name__}.{field.name} has no number"
    number = (field.type.extra or {})["number"]
    kind, label = type_of(field.type)
    # What has neither a default nor a factory is UNSET while it is not given.
    if not label and not field.required and (field.default or field.default is None):
        label = "optional"
    written = "string" if kind == JSON else kind
    return Field(number, field.name, written, _label(kind, label), _about(field, kind))


def _label(kind: str, label: Label) -> Label:
    """Whether a message is there can always be seen."""
    return "" if label == "optional" and kind not in (JSON, "string", "int64", "double", "bool", "bytes") else label


def _about(field: inspect.Field, kind: str) -> str:
    """The sentence of a field, as it is true here."""
    assert isinstance(field.type, inspect.Metadata)
    said = str((field.type.extra_json_schema or {}).get("description", "")).replace("; base64 in JSON", "")
    found = bare(field.type)
    if kind == JSON:
        said += ", as JSON text"
    elif isinstance(found, inspect.LiteralType):
        said += f": {', '.join(str(each) for each in found.values if each)}"
    if not field.required and isinstance(field.default, str | int | float) and field.default:
        said += f" (default: {str(field.default).lower() if field.default is True else field.default})"
    return said[:1].upper() + said[1:]


@cache
def structs() -> dict[type, inspect.StructType]:
    """All that requests and replies consist of, in the order of the table. Raises ``TypeError`` for a name that two
    have."""
    found: dict[type, inspect.StructType] = {}

    def add(shape: inspect.Type) -> None:
        shape = bare(shape)
        if isinstance(shape, inspect.VarTupleType):
            add(shape.item_type)
        elif isinstance(shape, inspect.DictType):
            add(shape.value_type)
        elif isinstance(shape, inspect.StructType) and shape.cls not in found:
            found[shape.cls] = shape
            for each in shape.fields:
                add(each.type)

    # All at once: alone, each would be looked at again for whatever has it inside.
    for each in inspect.multi_type_info([side for row in OPERATIONS.values() for side in (row.request, row.reply)]):
        add(each)
    names = [each.__name__ for each in found]
    if twice := sorted({each for each in names if names.count(each) > 1}):
        raise TypeError(f"several structs have the name {', '.join(twice)}")
    return found


def method_name(operation: Operation[Any, Any]) -> str:
    """``session.list`` as ``SessionList``."""
    return "".join(each.capitalize() for each in operation.name.split("."))


def file() -> File:
    """The whole file."""
    methods = [
        Method(
            method_name(each), each.request.__name__, each.reply.__name__,
            f"{each.about} Role: {each.permission}.", answers=each.follows,
        )
        for each in OPERATIONS.values()
    ]  # fmt: skip
    shapes = [
        MessageDefinition(each.__name__, tuple(field for _, field in fields_of(each)), (each.__doc__ or "").strip())
        for each in structs()
    ]
    if any(field.type == LIST for shape in shapes for field in shape.fields):
        shapes.append(MessageDefinition(LIST, (Field(1, "texts", "string", "repeated"),), "A list in a map."))
    service = Service("Relay", (*methods, SESSION), "The operations of a node, and sessions.")
    return File("relay.proto", PACKAGE, (*shapes, *FRAMES.shapes), service, ABOUT)
