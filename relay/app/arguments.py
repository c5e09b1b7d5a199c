"""Decodes message bodies into handler arguments, and encodes handler results.

    parameters            how the body is decoded
    ────────────────────  ─────────────────────────────────────────────────────────────────────────────────────────
    none                  ignored
    one, ``bytes``        passed unchanged, whatever its codec
    one, ``str``          raw and text bodies as UTF-8; JSON and MessagePack bodies must contain a string
    one, a Protobuf class a protobuf or raw body in the binary form; JSON and MessagePack in the JSON mapping
    one, any other type   the whole JSON or MessagePack body as that type
    several               a JSON or MessagePack object with the parameters as keys; other keys are ignored

An empty body usually means that there is no argument, and gives the default value or ``{}``. It is the empty text or
the empty bytes if the parameter takes those and would otherwise refuse the call. A plugin's handler that takes
texts always gets an empty text as such.

A WAMP call is first read by this table too, because callers rely on it: kwargs can fill one struct, and one dictionary
can fill several parameters. If that fails, its args and kwargs are bound as in a Python call. In the first reading,
an argument that is passed both by position and by name takes the named value. A lone ``bytes`` parameter gets the body
unchanged, or its default if there are no arguments, and a lone ``str`` parameter without a default then gets "".

Parameters may have any type that msgspec or pydantic supports.
A ``Context`` parameter is not read from the body.
"""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import msgspec

from relay.app.parameters import (
    DefaultFactory,
    WampBody,
    define_body_struct,
    find_message_class,
    inspect_parameters,
    is_first_positional,
    is_model_without_field,
    may_take,
)
from relay.app.type_checks import decode_argument_part, require_supported
from relay.app.unknown_arguments import create_strict_decoder
from relay.dialects.wamp import payload
from relay.errors import BadBody, ConfigError, RelayError
from relay.wire import kinds
from relay.wire._handler_errors import keep_outcome
from relay.wire.bodies import decode_body, encode_body, encode_json, encode_msgpack_reply
from relay.wire.map_keys import UNCHECKED_BYTES_MAX, check_body_keys
from relay.wire.message import Message
from relay.wire.size_limits import describe_fault
from relay.wire.typed import protobuf_bodies
from relay.wire.typed.pydantic_bodies import Validator, decode_mixed_json, find_validator, has_pydantic_parts
from relay.wire.typed.pydantic_dataclasses import DATACLASSES_MODULE, mask_dataclasses
from relay.wire.typed.results.shapes import shape_of

CONTEXT_NAMES: Final = ("ctx", "context")
"""An unannotated parameter with one of these names receives the context."""

_DECODE_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
_BYTES_TYPES: Final = (bytes, bytearray, memoryview)
_TEXT_TYPES: Final = (str, bytes)
_EMPTY_VALUE_TYPES: Final[dict[int, tuple[type, ...]]] = {kinds.TEXT: _TEXT_TYPES, kinds.RAW: _BYTES_TYPES}


class ArgumentDecoder:
    """Decodes message bodies into the arguments of one handler.

    Args:
        function: The handler, as a bound method.
        where: The handler's name, for error messages.
        built_in: Whether the handler is relay's own. If so, its parameter types are inspected on first use instead of
            at start-up.
        keeps_empty_text: Whether an empty text takes precedence over the default of a parameter that takes texts.

    Raises:
        ConfigError: The handler's signature is not supported.
    """

    __slots__ = (
        "_body_parameter",
        "_decode_json",
        "_decode_msgpack",
        "_default",
        "_has_several_parameters",
        "_keeps_empty_text",
        "_message_class",
        "_positional_only",
        "_signature",
        "_takes_own_name",
        "_type",
        "_validates_raw_body",
        "bare",
        "context",
        "parameters",
    )

    def __init__(
        self,
        function: Callable[..., Any],
        context_type: type,
        where: str,
        built_in: bool = False,
        keeps_empty_text: bool = False,
    ) -> None:
        self.context = ""
        """The name of the parameter that receives the context, or "" if there is none."""
        self._body_parameter = ""
        self._has_several_parameters = False
        self._type: Any = None
        self._default: Any = inspect.Parameter.empty

        body_parameters: list[inspect.Parameter] = []
        for parameter in inspect_parameters(function, where):
            type_ = parameter.annotation
            if type_ is context_type or (type_ is Any and parameter.name in CONTEXT_NAMES):
                self.context = parameter.name
            else:
                body_parameters.append(parameter)
        self.parameters = body_parameters
        """The parameters that are read from the body, with their annotations resolved."""
        # Only for binding. A required ``Field()`` may follow a default, which ``Signature`` would refuse.
        self._signature = inspect.Signature([each.replace(default=None) for each in body_parameters])
        found = {each.name: find_validator(each.annotation) for each in body_parameters if not built_in}
        validators = {name: validator for name, validator in found.items() if validator is not None}
        if len(body_parameters) == 1:
            [parameter] = body_parameters
            self._body_parameter = parameter.name
            self._type = parameter.annotation
            self._default = parameter.default
        elif body_parameters:
            self._has_several_parameters = True
            self._type = define_body_struct(body_parameters, validators)

        self._keeps_empty_text = keeps_empty_text and may_take(shape_of(self._type), _TEXT_TYPES)
        self._message_class = find_message_class(self._type)
        lone_validator = validators.get(self._body_parameter)
        # ``data: bytes = Field(...)`` takes any body unchanged, although ``Field`` has been merged into its type.
        hints = typing.get_type_hints(function, include_extras=True) if lone_validator is not None else {}
        self._validates_raw_body = hints.get(self._body_parameter) is bytes
        self._takes_own_name = self._type is Any or is_model_without_field(self._type, self._body_parameter)

        # These select the fast paths in ``call``: a single positional parameter, and one that also needs no decoding.
        self._positional_only = bool(self._body_parameter) and not self.context and is_first_positional(function)
        self.bare = self._positional_only and self._type is bytes and self._default is inspect.Parameter.empty

        self._decode_json: Callable[[bytes], Any] = partial(msgspec.json.decode, type=self._type)
        self._decode_msgpack: Callable[[bytes], Any] = partial(msgspec.msgpack.decode, type=self._type)
        if built_in:
            return
        if lone_validator is not None:
            self._decode_json = lone_validator.decode_json
            self._decode_msgpack = lone_validator.decode_msgpack
            return

        try:
            self._decode_json = msgspec.json.Decoder(self._type, dec_hook=decode_argument_part).decode
            self._decode_msgpack = msgspec.msgpack.Decoder(self._type, dec_hook=decode_argument_part).decode
        except TypeError as error:
            raise ConfigError(f"{where}: {error}") from None
        if has_pydantic_parts(self._type):
            self._decode_json = partial(decode_mixed_json, self._decode_json)
        if validators:
            self._decode_json = partial(_validate_fields, self._decode_json, Validator.decode_json, validators)
            self._decode_msgpack = partial(_validate_fields, self._decode_msgpack, Validator.decode_msgpack, validators)

    def use_json_decoder(self, decode: Callable[[bytes], Any]) -> None:
        """Read JSON bodies with ``decode``, which must return the handler's type."""
        self._decode_json = decode

    def refuse_unknown_keys(self, procedure: str) -> None:
        """Refuse the keys that name no parameter. This is only for handlers without pydantic types."""
        if self._has_several_parameters:
            self._decode_json = create_strict_decoder(procedure, msgspec.json.decode, self._type)
            self._decode_msgpack = create_strict_decoder(procedure, msgspec.msgpack.decode, self._type)

    def call(
        self, function: Callable[..., Any], body: bytes, codec: int, context: object, from_wamp: bool = False
    ) -> Any:
        """Call ``function`` with arguments decoded from ``body``. Raises ``BadBody`` if it cannot be decoded.

        Args:
            from_wamp: Whether the caller uses WAMP. The codec does not show that if there is only one argument.
        """
        # Fast path: not building a dictionary saves 0.15 us.
        if self.bare:
            return function(body)

        try:
            if self._positional_only:
                argument = self._decode_single_argument(body, codec)
            else:
                arguments = self.read(body, codec, context)
        except RelayError as error:
            keep_outcome(error)
            if not from_wamp and codec != kinds.WAMP:
                raise
            refusal = str(error)
        else:
            return function(argument) if self._positional_only else function(**arguments)

        try:
            arguments = self._bind_as_python(body, codec, refusal)
        except RelayError as error:
            keep_outcome(error)
            raise
        if self.context:
            arguments[self.context] = context
        return function(**arguments)

    def read(self, body: bytes, codec: int, context: object) -> dict[str, Any]:
        """Decode ``body`` into keyword arguments. Raises ``BadBody`` if that fails."""
        arguments: dict[str, Any] = {}
        if self._has_several_parameters:
            arguments = msgspec.structs.asdict(self._decode(body, codec))
        elif self._body_parameter:
            arguments[self._body_parameter] = self._decode_single_argument(body, codec)
        if self.context:
            arguments[self.context] = context
        return arguments

    def _decode_single_argument(self, body: bytes, codec: int) -> Any:
        if not body and self._default is not inspect.Parameter.empty and not self._is_empty_a_value(codec):
            return self._default.create() if type(self._default) is DefaultFactory else self._default
        if self._type is bytes:
            return body
        if self._validates_raw_body:
            return self._decode(msgspec.msgpack.encode(body), kinds.MSGPACK)
        if self._type is str and codec in (kinds.RAW, kinds.TEXT):
            try:
                return body.decode()
            except UnicodeDecodeError as error:
                raise BadBody(f"text body: {error}") from None
        return self._decode(body, codec) if body else self._decode_empty(codec)

    def _is_empty_a_value(self, codec: int) -> bool:
        """Return whether an empty body with this codec is an argument, and not the absence of one."""
        if codec == kinds.PROTOBUF:
            return self._message_class is not None  # A message in which no field is set has no bytes.
        return codec == kinds.TEXT and self._keeps_empty_text

    def _decode_empty(self, codec: int) -> Any:
        if not self._is_empty_a_value(codec):
            try:
                return self._decode(b"", codec)
            except BadBody:
                if codec not in _EMPTY_VALUE_TYPES or not may_take(shape_of(self._type), _EMPTY_VALUE_TYPES[codec]):
                    raise
        return decode_body(b"", codec, self._message_class if codec == kinds.PROTOBUF else self._type)

    def _decode_wamp(self, body: bytes) -> Any:
        """Decode WAMP args and kwargs as one body.

        If the handler has several parameters, args and kwargs are merged into one object. If it has only one, that
        parameter receives whichever of the two is non-empty. If both are non-empty, it receives the whole body.
        """
        call = msgspec.json.decode(body, type=WampBody)
        if self._has_several_parameters:
            names = self._type.__struct_fields__
            if len(call.args) > len(names):
                raise BadBody(f"the body has {len(call.args)} args; the handler takes at most {len(names)}")
            return self._decode_json(msgspec.json.encode(dict(zip(names, call.args, strict=False)) | call.kwargs))
        if call.args and call.kwargs:
            return self._decode_json(body)
        # An untyped parameter, or a model with defaults, would accept the dictionary and so prevent Python's binding.
        if self._takes_own_name and call.kwargs.keys() == {self._body_parameter}:
            return self._decode_wamp_value(bytes(call.kwargs[self._body_parameter]))
        return self._decode_json(msgspec.json.encode(call.args or call.kwargs))

    def _bind_as_python(self, body: bytes, codec: int, refusal: str) -> dict[str, Any]:
        """Bind a WAMP call's args by position and its kwargs by name, and return the decoded arguments.

        Args:
            refusal: Why ``read`` has rejected the call. It is reported if the caller seems to have meant that form.
        """
        args_json, kwargs_json = payload.unpack(Message(kinds.PULL, body=body, codec=codec))
        try:
            if len(body) > UNCHECKED_BYTES_MAX:
                check_body_keys(args_json + kwargs_json, kinds.JSON, self._type)
            args = msgspec.json.decode(args_json or b"[]", type=list[msgspec.Raw])
            kwargs = msgspec.json.decode(kwargs_json or b"{}", type=dict[str, msgspec.Raw])
        except _DECODE_ERRORS:
            raise BadBody(refusal) from None

        is_first_argument = self._has_several_parameters and codec != kinds.WAMP and not self._names_parameters(body)
        try:
            given = self._signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise BadBody(f"the call does not fit the handler: {error}" if is_first_argument else refusal) from None
        if not given:
            raise BadBody(refusal)

        try:
            if self._has_several_parameters:
                return msgspec.structs.asdict(self._decode_wamp_value(msgspec.json.encode(given)))
            return {self._body_parameter: self._decode_wamp_value(bytes(given[self._body_parameter]))}
        except _DECODE_ERRORS as error:
            if self._has_several_parameters and not is_first_argument:
                raise BadBody(refusal) from None
            raise BadBody(f"the body does not fit the handler: {error}") from None

    def _names_parameters(self, body: bytes) -> bool:
        """Return whether ``body`` is a JSON object with the name of a parameter among its keys."""
        try:
            keys = msgspec.json.decode(body, type=dict[str, msgspec.Raw]).keys()
        except _DECODE_ERRORS:
            return False
        return not keys.isdisjoint(self._signature.parameters)

    def _decode_wamp_value(self, text: bytes) -> Any:
        """Decode WAMP's JSON. If it contains bytes, it goes through MessagePack, which can represent them."""
        if payload.BYTES not in text:
            return self._decode_json(text)
        return self._decode_msgpack(encode_body(payload.from_json_value(msgspec.json.decode(text)), kinds.MSGPACK))

    def _decode(self, body: bytes, codec: int) -> Any:
        try:
            if not body:
                return (
                    self._decode_json(b"{}")
                    if self._message_class is None
                    else decode_body(body, kinds.PROTOBUF, self._message_class)
                )
            if len(body) > UNCHECKED_BYTES_MAX:
                check_body_keys(body, codec, self._type)
            if codec == kinds.JSON:
                return self._decode_json(body)
            if codec == kinds.MSGPACK:
                return self._decode_msgpack(body)
            if codec == kinds.WAMP:
                return self._decode_wamp(body)
        except _DECODE_ERRORS as error:
            raise BadBody(f"the body does not fit the handler: {describe_fault(error)}") from None
        if self._has_several_parameters:
            raise BadBody("the body must be a json or msgpack object")
        try:
            return decode_body(body, codec, self._message_class or self._type)
        except BadBody:
            require_supported(self._type)
            raise


def encode(value: Any, codec: int) -> tuple[bytes, int]:
    """Encode a handler's result, and return the body and its codec.

    Bytes are sent raw. Other values are encoded with the caller's codec if that is JSON or MessagePack. With any other
    codec, strings are sent as text, Protobuf messages as protobuf and all other values as JSON. If the value cannot be
    encoded, the encoder's exception propagates.
    """
    # Fast path: bytes are sent as they are, whatever the caller's codec.
    if type(value) is bytes:
        return value, kinds.RAW
    # Asking the class is faster, because ``isinstance`` also looks up ``__class__`` for each type that does not match.
    if issubclass(value.__class__, _BYTES_TYPES):
        return bytes(value), kinds.RAW
    if DATACLASSES_MODULE in sys.modules:  # The function repeats this test, but calling it would slow every reply.
        value = mask_dataclasses(value, codec == kinds.MSGPACK)
    if codec == kinds.JSON:
        return encode_json(value), kinds.JSON
    if codec == kinds.MSGPACK:
        return encode_msgpack_reply(value), kinds.MSGPACK
    if issubclass(value.__class__, str):
        return value.encode(), kinds.TEXT
    # Looking for a Protobuf message only after a failure saves other results 0.1 us.
    try:
        return msgspec.json.encode(value), kinds.JSON
    except TypeError:
        pass
    if codec != kinds.WAMP and protobuf_bodies.is_message(value):
        return value.SerializeToString(), kinds.PROTOBUF
    return encode_json(value), kinds.JSON


def _validate_fields(
    decode: Callable[[bytes], Any],
    validate: Callable[[Validator, bytes, str], Any],
    validators: Mapping[str, Validator],
    body: bytes,
) -> Any:
    """Decode a body whose struct has left some fields undecoded, and have pydantic validate those."""
    decoded = decode(body)
    for name, validator in validators.items():
        value = getattr(decoded, name)
        if type(value) is msgspec.Raw:  # Otherwise it is the default.
            setattr(decoded, name, validate(validator, bytes(value), name))
    return decoded
