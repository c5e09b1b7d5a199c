"""Converts the types of pydantic 2 to and from message bodies.

pydantic is optional. A program that uses its types has imported it, so this module never does so first.

    the annotation contains                  decoded by
    ───────────────────────────────────────  ─────────────────────────────────────────────────────────────────
    nothing of pydantic's                    msgspec
    pydantic's classes or constraints        pydantic, through a ``Validator``
    these, and a struct or ``msgspec.Meta``  msgspec, which passes pydantic's classes to ``from_builtins``

A value is validated in pydantic's JSON mode whenever JSON can represent it, so that the caller's codec does not decide
whether a strict model accepts it.

A body that JSON cannot represent, such as one with bytes, is validated in pydantic's Python mode. So that a dataclass
which was encoded without its aliases can be decoded again, its fields are also accepted under their own names, and its
bytes as base64. If the annotation has a class such as a model or ``SecretStr``, the body is instead left unchanged for
the application's validators, and a JSON number that pydantic would round for a ``Decimal`` is refused.

A reply in MessagePack gets the serializers with ``when_used="json"`` too. Its bytes remain bytes, unless a serializer
does more than write them as UTF-8, hex or base64.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from decimal import Decimal
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay.wire.typed.costly_bodies import RefusalCost, check_body
from relay.wire.typed.msgspec_forms import decode_base64, find_shape, quote_decimals
from relay.wire.typed.pydantic_refusals import describe_refusal, walk_containers
from relay.wire.typed.pydantic_versions import is_usable, warn_if_untested
from relay.wire.typed.type_hints import is_custom_class, parts_of

if TYPE_CHECKING:
    from relay.wire.typed.pydantic_bytes import BytesSerializer
    from relay.wire.typed.pydantic_large_bodies import LargeBodyValidator

log = logging.getLogger("relay.values")

CACHED_TYPES_MAX: Final = 1024
SMALL_BYTES_MAX: Final = 4096
"""Up to this size, all the errors in a body are collected, which takes milliseconds at worst."""

_LIBRARIES: Final = ("pydantic", "pydantic_core", "annotated_types")


def is_model_class(cls: object) -> bool:
    """Return whether ``cls`` is a subclass of pydantic's ``BaseModel``."""
    return is_usable() and isinstance(cls, type) and sys.modules["pydantic"].BaseModel in cls.__mro__


def is_field_info(value: object) -> bool:
    """Return whether ``value`` is the result of ``pydantic.Field()``."""
    module = sys.modules.get("pydantic.fields")
    if module is None:
        return False
    warn_if_untested(type(value))
    return is_usable() and isinstance(value, module.FieldInfo)


def belongs_to_pydantic(part: Any) -> bool:
    """Return whether a class, or the metadata of an ``Annotated``, has a meaning that only pydantic knows."""
    if not is_usable():
        return False
    cls = part if isinstance(part, type) else type(part)
    return (
        hasattr(cls, "__get_pydantic_core_schema__")
        or hasattr(cls, "__pydantic_validator__")
        or cls.__module__.partition(".")[0] in _LIBRARIES
    )


def find_validator(annotation: Any) -> Validator | None:
    """Return the validator for ``annotation``, or None if msgspec decodes it."""
    if annotation is Any or "pydantic" not in sys.modules:
        return None
    try:
        hash(annotation)
    except TypeError:
        return _create_validator.__wrapped__(annotation)
    return _create_validator(annotation)


def has_pydantic_parts(annotation: Any) -> bool:
    """Return whether pydantic validates any part of ``annotation``."""
    if "pydantic" not in sys.modules:
        return False
    try:
        return _has_pydantic_parts(annotation)
    except TypeError:
        return _has_pydantic_parts.__wrapped__(annotation)  # It cannot be hashed.


@lru_cache(CACHED_TYPES_MAX)
def _has_pydantic_parts(annotation: Any) -> bool:
    return any(map(belongs_to_pydantic, parts_of(annotation)))


def decode_mixed_json(decode: Callable[[bytes], Any], body: bytes) -> Any:
    """Decode JSON with msgspec's ``decode``, which gives the numbers in pydantic's parts to pydantic as floats."""
    from relay.wire.typed.rounded_decimals import refuse_rounded_decimals

    value = decode(body)
    refuse_rounded_decimals(body, value, "")
    return value


@lru_cache(CACHED_TYPES_MAX)
def _create_validator(annotation: Any) -> Validator | None:
    parts = parts_of(annotation)
    for part in parts:
        warn_if_untested(part if isinstance(part, type) else type(part))
    if not any(map(belongs_to_pydantic, parts)) or any(map(_belongs_to_msgspec, parts)):
        return None
    from pydantic import PydanticUserError

    try:
        return Validator(annotation, parts)
    except PydanticUserError:
        return None  # It has a class that pydantic does not support, such as one of attrs or Protobuf.


class Validator:
    """Validates and serializes the values of one annotation.

    The methods that validate raise ``Refusal``. Its text begins with the field's path, which begins with ``name``.

    Attributes:
        adapter: pydantic's ``TypeAdapter``.
        has_models: Whether the annotation contains a ``BaseModel``.
    """

    def __init__(self, annotation: Any, parts: list[Any]) -> None:
        from pydantic import TypeAdapter, ValidationError

        self.adapter: TypeAdapter[Any] = TypeAdapter(annotation)
        self.has_models = any(map(is_model_class, parts))
        self._annotation = annotation
        self._validation_error = ValidationError  # Importing it for each body would take as long as validating one.
        self._large_validators: dict[bool, LargeBodyValidator | None] = {}
        self._refusal_cost: RefusalCost | None = None
        self._is_examined = False
        self._options: dict[str, Any] = {}
        self._base64_shape: msgspec.inspect.Type | None = None
        self._decimal_shape: msgspec.inspect.Type | None = None

        # msgspec encodes dataclasses and plain values itself, and keys and queues already hold what it has written.
        # It ignores aliases and writes bytes as base64, so those forms must be understood here.
        if not any(is_custom_class(part) and belongs_to_pydantic(part) for part in parts):
            if any(map(_has_aliases, parts)):
                self._options["by_name"] = True
            if any(part is bytes for part in parts):
                self._base64_shape = find_shape(annotation)
            if any(part is Decimal for part in parts):
                self._decimal_shape = find_shape(annotation)

    def decode_json(self, body: bytes, name: str = "") -> Any:
        """Validate a JSON text."""
        if self._decimal_shape is not None:
            body = quote_decimals(body, self._decimal_shape)
        if self._base64_shape is not None:
            return self.convert(msgspec.json.decode(body), name)
        value = self._validate(body, len(body), name, is_json=True)
        if self._may_round_decimals:
            from relay.wire.typed.rounded_decimals import refuse_rounded_decimals

            refuse_rounded_decimals(body, value, name)
        return value

    @cached_property
    def _may_round_decimals(self) -> bool:
        """Whether pydantic reads a ``Decimal`` for which ``quote_decimals`` has not prepared the body."""
        nodes = walk_containers(dict(self.adapter.core_schema))
        has_decimals = any(isinstance(node, dict) and node.get("type") == "decimal" for node in nodes)
        return has_decimals and self._decimal_shape is None

    def decode_msgpack(self, body: bytes, name: str = "") -> Any:
        """Validate a MessagePack body."""
        return self.convert(msgspec.msgpack.decode(body), name)

    def convert(self, value: Any, name: str = "") -> Any:
        """Validate a value that has already been decoded."""
        if self._base64_shape is not None:
            value = decode_base64(value, self._base64_shape)
        text = _exact_json(value)
        if text is None:
            return self._validate(value, _packed_size(value), name, is_json=False)
        del value  # If the caller holds no reference either, this frees it before pydantic parses the text.
        return self._validate(text, len(text), name, is_json=True)

    def find_refusal_cost(self) -> RefusalCost | None:
        """Return why refusing a body can take any amount of memory, or None if it cannot."""
        if self._is_examined:
            return self._refusal_cost
        from pydantic import PydanticUserError

        try:
            from relay.wire.typed.costly_shapes import find_refusal_cost

            self._refusal_cost = find_refusal_cost(dict(self.adapter.core_schema))
        except PydanticUserError:
            return None  # The model is not fully defined yet, so it validates nothing.
        except Exception as error:  # noqa: BLE001 - an untested pydantic may have other schemas
            cause = f"relay cannot examine {self._annotation} ({error!r}); use a tested version of pydantic"
            self._refusal_cost = RefusalCost((cause,))
        self._is_examined = True
        return self._refusal_cost

    def _validate(self, data: Any, size: int, name: str, is_json: bool) -> Any:
        cost = self._refusal_cost if self._is_examined else self.find_refusal_cost()
        if cost is not None:
            check_body(cost, data, size, name, is_json)

        large_validator = self._find_large_validator(is_json) if size > SMALL_BYTES_MAX else None
        try:
            if large_validator is not None:
                return large_validator.validate(data, name)
            validator = self.adapter.validator  # It cannot be kept, because a deferred build replaces it.
            if is_json and not self._options:
                return validator.validate_json(data)
            validate = validator.validate_json if is_json else validator.validate_python
            return validate(data, **self._options)
        except self._validation_error as error:
            raise describe_refusal(error, self.adapter.core_schema, data, is_json, name) from None

    def _find_large_validator(self, is_json: bool) -> LargeBodyValidator | None:
        """Return the validator for large bodies, which is created on first use, or None if that is not possible."""
        if is_json not in self._large_validators:
            try:
                from relay.wire.typed.pydantic_large_bodies import LargeBodyValidator

                schema = dict(self.adapter.core_schema)  # This completes a model whose build was deferred.
                self._large_validators[is_json] = LargeBodyValidator(schema, is_json, self._options)
            except Exception:
                # An untested pydantic may have other schemas. The ordinary validator still makes every check.
                log.warning("refusing a large %s is costly; give its lists fail_fast", self._annotation, exc_info=True)
                self._large_validators[is_json] = None
        return self._large_validators[is_json]

    def serialize(self, value: Any, keeps_bytes: bool = False, strict: bool = False, is_reply: bool = True) -> Any:
        """Return ``value`` as JSON types. Raises ``ValueError`` if that is not possible.

        Args:
            keeps_bytes: Whether the codec can represent bytes. JSON gets them as the model's configuration says.
            strict: Whether a part of the wrong type is an error. Otherwise pydantic warns, and writes all of it.
            is_reply: Whether somebody else may have chosen the codec, which must then not decide what is masked.
                Otherwise a value with bytes skips the serializers that are only for JSON, as stored values rely on.
        """
        warnings: Any = "error" if strict else "warn"
        try:
            if keeps_bytes:
                native = self.adapter.serializer.to_python(value, by_alias=True, warnings=warnings)
                if _contains_bytes(native):
                    if is_reply and self._bytes_serializer.is_needed:
                        return self._bytes_serializer.serialize(value, native, warnings)
                    return _to_json_types_and_bytes(native)
            return self.adapter.serializer.to_python(value, mode="json", by_alias=True, warnings=warnings)
        except ValueError as error:
            raise ValueError(str(error)) from None

    @cached_property
    def _bytes_serializer(self) -> BytesSerializer:
        from relay.wire.typed.pydantic_bytes import BytesSerializer

        return BytesSerializer(dict(self.adapter.core_schema), self.adapter.serializer)

    @property
    def reads_base64(self) -> bool:
        """Whether the annotation has bytes that are read from base64, as msgspec writes them."""
        return self._base64_shape is not None

    def narrow(self, value: Any) -> Any:
        """Convert an object to the annotated type by its attributes. Raises ``TypeError`` if it does not fit."""
        try:
            return self.adapter.validator.validate_python(value, from_attributes=True)
        except self._validation_error as error:
            first = error.errors()[0]
            place = ".".join(map(str, first["loc"])) or "the value"
            raise TypeError(f"the result does not fit the return annotation: {place}: {first['type']}") from None


def from_builtins(validator: Validator, value: object) -> object:
    """Validate a part of a value that msgspec is decoding. It adds its own location only to a plain ``ValueError``."""
    try:
        return validator.convert(value)
    except msgspec.ValidationError as refusal:
        raise ValueError(str(refusal)) from None


def _belongs_to_msgspec(part: Any) -> bool:
    return isinstance(part, msgspec.Meta) or (isinstance(part, type) and issubclass(part, msgspec.Struct | msgspec.Raw))


def _has_aliases(part: Any) -> bool:
    """Return whether ``part`` is a pydantic dataclass in which a field has an alias."""
    return any(field.validation_alias for field in getattr(part, "__pydantic_fields__", {}).values())


def _exact_json(value: Any) -> bytes | None:
    """Return ``value`` as JSON, or None if that would change it, as it does bytes, timestamps and integer keys."""
    try:
        text = msgspec.json.encode(value)
        return text if msgspec.json.decode(text) == value else None
    except TypeError, ValueError, msgspec.MsgspecError:
        return None


def _packed_size(value: Any) -> int:
    """Return the size of ``value`` as MessagePack, or a large size if it cannot be written that way."""
    try:
        return len(msgspec.msgpack.encode(value, enc_hook=lambda _: None))
    except TypeError, ValueError, OverflowError, msgspec.MsgspecError:
        return sys.maxsize


def _contains_bytes(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_contains_bytes, value.values()))
    if isinstance(value, list | tuple | set | frozenset):
        return any(map(_contains_bytes, value))
    return isinstance(value, bytes)


def _to_json_types_and_bytes(value: Any) -> Any:
    from pydantic_core import to_jsonable_python

    if isinstance(value, dict):
        return {to_jsonable_python(key): _to_json_types_and_bytes(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_to_json_types_and_bytes(item) for item in value]
    if isinstance(value, bytes):
        return value
    validator = find_validator(type(value))  # for the likes of SecretStr
    return to_jsonable_python(value) if validator is None else validator.serialize(value)
