"""Serializes a value that contains bytes with the serializers of pydantic's JSON mode, and keeps the bytes.

Only Python mode keeps bytes, but it skips a serializer that is meant for JSON, which may mask a secret. So the output
of JSON mode decides what is sent. A text in it becomes bytes again only if it spells exactly the bytes that Python mode
has in the same place, and so reveals nothing more.

By default, JSON mode refuses bytes that are not UTF-8. Such a value is written by a copy of the core schema in which
all bytes are hexadecimal.

This module imports pydantic, so it must itself be imported only for an annotation that uses pydantic.
"""

from __future__ import annotations

from base64 import b64encode, urlsafe_b64encode
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from typing import Any, Final

from pydantic_core import SchemaSerializer, core_schema, to_jsonable_python

from relay.wire.typed.pydantic_large_bodies import CHILD_KEYS, Schema, compile_afresh

CACHED_CLASSES_MAX: Final = 1024

_PART_KEYS: Final = (*CHILD_KEYS, "definitions", "computed_fields", "return_schema", "serialization")
_CONFIGURED: Final = ("model", "dataclass", "typed-dict")
_FUNCTIONS: Final = ("function-plain", "function-wrap")
_HEX: Final[core_schema.CoreConfig] = {"ser_json_bytes": "hex"}


class BytesSerializer:
    """Serializes the values of one annotation.

    Args:
        schema: The annotation's core schema.
        serializer: The serializer that pydantic has compiled for it.

    Attributes:
        is_needed: Whether a value can have a custom serializer. If not, Python mode reveals no more than JSON mode.
    """

    def __init__(self, schema: Any, serializer: SchemaSerializer) -> None:
        self._schema = schema
        self._serializer = serializer
        self.is_needed = any(map(_may_have_serializer, _schemas_in(schema)))

    def serialize(self, value: Any, native: Any, warnings: Any) -> Any:
        """Return ``value`` as JSON types and bytes. ``native`` is its output in Python mode. Raises ``ValueError``."""
        try:
            shown = self._serializer.to_python(value, mode="json", by_alias=True, warnings=warnings)
        except ValueError:  # If the bytes are not the cause, the second attempt raises it again.
            shown = self._hex_serializer.to_python(value, mode="json", by_alias=True, warnings=warnings)
        return _restore_bytes(shown, native)

    @cached_property
    def _hex_serializer(self) -> SchemaSerializer:
        return _compile_with_hex(self._schema)


def _restore_bytes(shown: Any, native: Any) -> Any:
    """Return the output of JSON mode, with the bytes and the numeric keys that it has only spelt as texts."""
    if type(shown) is str:
        return native if isinstance(native, bytes) and _spells(shown, native) else shown
    if type(shown) is dict and isinstance(native, dict):
        keys = {key if type(key) is str else _spell_key(key): key for key in native}
        restored = {}
        for text, item in shown.items():
            key = keys.get(text, text)
            restored[key if type(key) is str else _restore_key(key, text)] = _restore_bytes(item, native.get(key))
        return restored
    if type(shown) is list and isinstance(native, set | frozenset):
        # The two modes need not give the members in the same order.
        members = {repr(spelling): member for member in native for spelling in _json_forms(member)}
        return [_restore_bytes(item, members.get(repr(item))) for item in shown]
    if type(shown) is list and isinstance(native, list | tuple) and len(shown) == len(native):
        return list(map(_restore_bytes, shown, native, strict=False))
    return shown


def _spells(text: str, data: bytes) -> bool:
    if len(text) == 2 * len(data) and text == data.hex():
        return True
    encoded = text.encode(errors="surrogatepass")
    return encoded == data or encoded == urlsafe_b64encode(data) or encoded == b64encode(data)


def _spell_key(key: Any) -> Any:
    [text] = to_jsonable_python({key: None}, serialize_unknown=True)
    return text


def _restore_key(key: Any, text: str) -> Any:
    return to_jsonable_python(key) if isinstance(key, int | float) else text


def _json_forms(value: Any) -> Iterator[Any]:
    for bytes_mode in ("utf8", "base64", "hex"):
        with suppress(UnicodeDecodeError):  # JSON mode cannot have written this form either.
            yield to_jsonable_python(value, bytes_mode=bytes_mode, serialize_unknown=True)


def _schemas_in(part: Any) -> Iterator[Schema]:
    """Yield the schemas in a schema, or in a collection of them, at any depth."""
    if _is_schema(part):
        yield part
        part = [part[key] for key in _PART_KEYS if key in part]
    if isinstance(part, dict | list | tuple):
        for each in part.values() if isinstance(part, dict) else part:
            yield from _schemas_in(each)


def _is_schema(part: Any) -> bool:
    return isinstance(part, dict) and isinstance(part.get("type"), str)


def _may_have_serializer(schema: Schema) -> bool:
    # A value without a declared type may be a model that has one.
    return "serialization" in schema or schema["type"] == "any" or _allows_extra(schema)


def _allows_extra(schema: Schema) -> bool:
    return "allow" in (schema.get("extra_behavior"), schema.get("config", {}).get("extra_fields_behavior"))


def _compile_with_hex(schema: Any) -> SchemaSerializer:
    classes = {each["cls"] for each in _schemas_in(schema) if each["type"] in _CONFIGURED and "cls" in each}
    copied = _copy_with_hex(schema, allows_extra=False)
    return compile_afresh(partial(SchemaSerializer, copied, _HEX), classes)


def _copy_with_hex(part: Any, allows_extra: bool) -> Any:
    """Copy a schema, or a collection of them. ``allows_extra`` is the setting of the nearest class around it."""
    if isinstance(part, list | tuple):
        return type(part)(_copy_with_hex(each, allows_extra) for each in part)
    if not isinstance(part, dict):
        return part
    if not _is_schema(part):
        return {name: _copy_with_hex(each, allows_extra) for name, each in part.items()}

    copied = dict(part)
    if part["type"] in _CONFIGURED:
        allows_extra = _allows_extra(part)
        copied["config"] = {**part.get("config", {}), **_HEX}
    for key in part.keys() & _PART_KEYS:
        copied[key] = _copy_with_hex(part[key], allows_extra)

    # Where no type is declared, pydantic would write a model with the serializer that its class already has.
    untyped = core_schema.plain_serializer_function_ser_schema(_write_models_with_hex)
    serialization = part.get("serialization", part)["type"]
    if serialization == "any":
        copied["serialization"] = untyped
    elif serialization in _FUNCTIONS and "serialization" in part:
        copied["serialization"].setdefault("return_schema", core_schema.any_schema(serialization=untyped))
    if part["type"] == "model-fields" and allows_extra:
        copied.setdefault("extras_schema", core_schema.any_schema(serialization=untyped))
    return copied


def _write_models_with_hex(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _write_models_with_hex(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_write_models_with_hex(item) for item in value]
    if hasattr(type(value), "__pydantic_core_schema__"):
        return _hex_serializer_of(value.__class__).to_python(value, mode="json", by_alias=True)
    return value


@lru_cache(CACHED_CLASSES_MAX)
def _hex_serializer_of(cls: Any) -> SchemaSerializer:
    return _compile_with_hex(dict(cls.__pydantic_core_schema__))
