"""Converts between Protocol Buffers messages and the admin API's request and reply structs.

    bytes ─▶ google.protobuf ─▶ plain values ─▶ msgspec.convert ─▶ Request       validated as in the HTTP API
    Reply ─▶ plain values ─▶ google.protobuf ─▶ bytes

Unknown fields are rejected, as they are over HTTP. If they were ignored, a request from a newer client could do
something other than what the client intended.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet
from msgspec import UNSET, Raw, inspect

from relay.admin.grpc.schema import LIST, fields_of, type_of, unwrap_type
from relay.errors import BadBody
from relay.wire.protobuf import GeneratedClasses
from relay.wire.size_limits import describe_fault

Plain = dict[str, Any]
Converter = Callable[[Any], Any]


class ProtobufConverter:
    """Builds request decoders and reply encoders. Each struct's converter is built once and shared."""

    def __init__(self, classes: GeneratedClasses) -> None:
        self._classes = classes
        self._decoders: dict[type, Converter] = {}
        self._encoders: dict[type, Converter] = {}

    def make_decoder(self, struct: type[msgspec.Struct]) -> Callable[[bytes], Any]:
        """Return a function that decodes a message into ``struct``.

        The function raises ``BadBody`` for a malformed message and ``msgspec.ValidationError`` for invalid values.
        """
        message_class = self._classes[struct.__name__]
        converter = self._struct_decoder(struct)

        def read(data: bytes) -> Any:
            try:
                message = message_class.FromString(data)
            except DecodeError as error:
                raise BadBody(f"not a message of the type {message_class.DESCRIPTOR.full_name}: {error}") from None
            return msgspec.convert(converter(message), struct)

        return read

    def make_encoder(self, struct: type[msgspec.Struct]) -> Callable[[Any], bytes]:
        """Return a function that encodes ``struct`` as a message."""
        message_class = self._classes[struct.__name__]
        converter = self._struct_encoder(struct)

        def write(reply: Any) -> bytes:
            data: bytes = message_class(**converter(reply)).SerializeToString()
            return data

        return write

    # --- messages to plain values ---------------------------------------------------------------------------------

    def _struct_decoder(self, struct: type) -> Converter:
        """Return a function that converts the message for ``struct`` to plain values."""
        if struct in self._decoders:
            return self._decoders[struct]
        converters: dict[int, tuple[str, Converter | None]] = {}
        defaults: Plain = {}

        def read(message: Any) -> Plain:
            values = dict(defaults)
            for field, value in message.ListFields():
                name, converter = converters[field.number]
                values[name] = value if converter is None else converter(value)

            unknown_fields = UnknownFieldSet(message)
            if len(unknown_fields):
                numbers = ", ".join(str(field.field_number) for field in unknown_fields)
                raise BadBody(f"{struct.__name__} has no field {numbers}; is the client newer than this node?")
            return values

        self._decoders[struct] = read
        for field, proto_field in fields_of(struct):
            type_info = unwrap_type(field.type)
            converters[proto_field.number] = field.name, self._decoder_for(field.name, type_info)
            # Protocol Buffers omits empty lists and zeros, so fill them in. A missing string or message is an error.
            if field.required and proto_field.label in ("repeated", "map"):
                defaults[field.name] = {} if proto_field.label == "map" else []
            elif field.required and isinstance(type_info, inspect.BoolType | inspect.IntType | inspect.FloatType):
                defaults[field.name] = False if isinstance(type_info, inspect.BoolType) else 0
        return read

    def _decoder_for(self, name: str, type_info: inspect.Type) -> Converter | None:
        """Return the converter for incoming values of type ``type_info``, or None if they need no conversion."""
        match type_info:
            case inspect.AnyType():
                return partial(_validate_json, name)
            case inspect.StructType():
                return self._struct_decoder(type_info.cls)
            case inspect.VarTupleType():
                converter = self._decoder_for(name, unwrap_type(type_info.item_type))
                return list if converter is None else partial(_convert_list, converter)
            case inspect.DictType():
                if type_of(type_info)[0] == LIST:
                    return lambda value: {key: list(wrapper.texts) for key, wrapper in value.items()}
                converter = self._decoder_for(name, unwrap_type(type_info.value_type))
                return dict if converter is None else partial(_convert_dict, converter)
        return None

    # --- structs to message arguments ----------------------------------------------------------------------------

    def _struct_encoder(self, struct: type) -> Converter:
        """Return a function that converts ``struct`` to keyword arguments for its message class."""
        if struct in self._encoders:
            return self._encoders[struct]
        converters: list[tuple[str, Converter | None]] = []

        def write(value: Any) -> Plain:
            result = {}
            for name, converter in converters:
                field_value = getattr(value, name)
                if field_value is not UNSET and field_value is not None:
                    result[name] = field_value if converter is None else converter(field_value)
            return result

        self._encoders[struct] = write
        converters += [(field.name, self._encoder_for(unwrap_type(field.type))) for field, _ in fields_of(struct)]
        return write

    def _encoder_for(self, type_info: inspect.Type) -> Converter | None:
        """Return the converter for outgoing values of type ``type_info``, or None if they need no conversion."""
        match type_info:
            case inspect.AnyType():
                return _json_text
            case inspect.StructType():
                return self._struct_encoder(type_info.cls)
            case inspect.VarTupleType():
                converter = self._encoder_for(unwrap_type(type_info.item_type))
                return None if converter is None else partial(_convert_list, converter)
            case inspect.DictType():
                if type_of(type_info)[0] == LIST:
                    return lambda value: {key: {"texts": texts} for key, texts in value.items()}
                converter = self._encoder_for(unwrap_type(type_info.value_type))
                return None if converter is None else partial(_convert_dict, converter)
        return None


def _convert_list(converter: Converter, values: Any) -> list[Any]:
    return [converter(value) for value in values]


def _convert_dict(converter: Converter, values: Any) -> Plain:
    return {key: converter(value) for key, value in values.items()}


def _json_text(value: Any) -> str:
    return msgspec.json.encode(value).decode()


def _validate_json(name: str, text: str) -> Raw:
    """Check that ``text`` is valid JSON and return it undecoded. Raise ``BadBody`` if it is not."""
    try:
        return msgspec.json.decode(text, type=Raw)
    except (msgspec.DecodeError, RecursionError) as error:
        hint = "; put plain text in the field text" if name == "body" else ""
        raise BadBody(f"{name} is not JSON text: {describe_fault(error)}{hint}") from None
