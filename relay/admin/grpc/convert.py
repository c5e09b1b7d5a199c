"""Requests and replies of the table as messages of Protocol Buffers, and back.

    bytes ─▶ google.protobuf ─▶ plain values ─▶ msgspec.convert ─▶ Request       checked as those of the HTTP API are
    Reply ─▶ plain values ─▶ google.protobuf ─▶ bytes

What a message has and the request does not is refused, as over HTTP: a newer program would be misunderstood otherwise.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet
from msgspec import UNSET, Raw, inspect

from relay.admin.grpc.schema import LIST, bare, fields_of, type_of
from relay.errors import BadBody
from relay.wire.protobuf import GeneratedClasses

Plain = dict[str, Any]
Turn = Callable[[Any], Any]


class ProtobufConverter:
    """What reads requests and writes replies; each struct's part is made once, for all that have it inside."""

    def __init__(self, classes: GeneratedClasses) -> None:
        self._classes = classes
        self._reading: dict[type, Turn] = {}
        self._writing: dict[type, Turn] = {}

    def reader(self, struct: type[msgspec.Struct]) -> Callable[[bytes], Any]:
        """What makes a request of a message. It raises ``BadBody``, and ``msgspec.ValidationError`` as for the HTTP
        API."""
        made, turn = self._classes[struct.__name__], self._from(struct)

        def read(data: bytes) -> Any:
            try:
                message = made.FromString(data)
            except DecodeError as error:
                raise BadBody(f"not a message of the type {made.DESCRIPTOR.full_name}: {error}") from None
            return msgspec.convert(turn(message), struct)

        return read

    def writer(self, struct: type[msgspec.Struct]) -> Callable[[Any], bytes]:
        """What makes a message of a reply."""
        made, turn = self._classes[struct.__name__], self._to(struct)

        def write(reply: Any) -> bytes:
            data: bytes = made(**turn(reply)).SerializeToString()
            return data

        return write

    # --- messages to plain values ---------------------------------------------------------------------------------

    def _from(self, struct: type) -> Turn:
        """What makes plain values of a message of ``struct``."""
        if struct in self._reading:
            return self._reading[struct]
        turns: dict[int, tuple[str, Turn | None]] = {}
        absent: Plain = {}

        def read(message: Any) -> Plain:
            found = dict(absent)
            for field, value in message.ListFields():
                name, turn = turns[field.number]
                found[name] = value if turn is None else turn(value)
            if len(unknown := UnknownFieldSet(message)):
                numbers = ", ".join(str(each.field_number) for each in unknown)
                raise BadBody(f"{struct.__name__} has no field {numbers}; is the program newer than this node?")
            return found

        self._reading[struct] = read
        for field, written in fields_of(struct):
            shape = bare(field.type)
            turns[written.number] = field.name, self._turn_from(field.name, shape)
            # Nothing says that a list is empty or a number 0; who leaves out a text or a message has forgotten it.
            if field.required and written.label in ("repeated", "map"):
                absent[field.name] = {} if written.label == "map" else []
            elif field.required and isinstance(shape, inspect.BoolType | inspect.IntType | inspect.FloatType):
                absent[field.name] = False if isinstance(shape, inspect.BoolType) else 0
        return read

    def _turn_from(self, name: str, shape: inspect.Type) -> Turn | None:
        """What turns a value of that shape; None: it stays as it is."""
        match shape:
            case inspect.AnyType():
                return partial(_json, name)
            case inspect.StructType():
                return self._from(shape.cls)
            case inspect.VarTupleType():
                turn = self._turn_from(name, bare(shape.item_type))
                return list if turn is None else partial(_all, turn)
            case inspect.DictType():
                if type_of(shape)[0] == LIST:
                    return lambda value: {key: list(each.texts) for key, each in value.items()}
                turn = self._turn_from(name, bare(shape.value_type))
                return dict if turn is None else partial(_each, turn)
        return None

    # --- structs to the arguments of messages ---------------------------------------------------------------------

    def _to(self, struct: type) -> Turn:
        """What makes the arguments for a message of what ``struct`` holds."""
        if struct in self._writing:
            return self._writing[struct]
        turns: list[tuple[str, Turn | None]] = []

        def write(value: Any) -> Plain:
            found = {}
            for name, turn in turns:
                each = getattr(value, name)
                if each is not UNSET and each is not None:
                    found[name] = each if turn is None else turn(each)
            return found

        self._writing[struct] = write
        turns += [(field.name, self._turn_to(bare(field.type))) for field, _ in fields_of(struct)]
        return write

    def _turn_to(self, shape: inspect.Type) -> Turn | None:
        """As ``_turn_from``, the other way."""
        match shape:
            case inspect.AnyType():
                return _json_text
            case inspect.StructType():
                return self._to(shape.cls)
            case inspect.VarTupleType():
                turn = self._turn_to(bare(shape.item_type))
                return None if turn is None else partial(_all, turn)
            case inspect.DictType():
                if type_of(shape)[0] == LIST:
                    return lambda value: {key: {"texts": each} for key, each in value.items()}
                turn = self._turn_to(bare(shape.value_type))
                return None if turn is None else partial(_each, turn)
        return None


def _all(turn: Turn, found: Any) -> list[Any]:
    return [turn(each) for each in found]


def _each(turn: Turn, found: Any) -> Plain:
    return {key: turn(each) for key, each in found.items()}


def _json_text(value: Any) -> str:
    return msgspec.json.encode(value).decode()


def _json(name: str, text: str) -> Raw:
    """JSON as it came, once it is known to be some. Raises ``BadBody``."""
    try:
        return msgspec.json.decode(text, type=Raw)
    except (msgspec.DecodeError, RecursionError) as error:
        hint = "; plain text belongs into the field text" if name == "body" else ""
        raise BadBody(f"{name} is not JSON text: {error}{hint}") from None
