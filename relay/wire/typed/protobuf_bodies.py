"""Converts the classes that ``protoc`` generates to and from message bodies.

``protobuf`` is optional. A program that has such a class has imported it, so this module never does so first.
"""

from __future__ import annotations

import sys
from typing import Any

from relay.errors import BadBody


def is_message(value: object) -> bool:
    """Return whether ``value`` is an instance of a generated class."""
    module = sys.modules.get("google.protobuf.message")
    return module is not None and isinstance(value, module.Message)


def is_message_class(cls: object) -> bool:
    """Return whether ``cls`` is a generated class."""
    module = sys.modules.get("google.protobuf.message")
    return module is not None and isinstance(cls, type) and module.Message in cls.__mro__


def serialize(message: Any) -> bytes:
    """Return the binary form of ``message``. Raises ``BadBody`` if it lacks a required field."""
    from google.protobuf.message import EncodeError

    try:
        body: bytes = message.SerializeToString()
    except EncodeError as error:
        raise BadBody(f"the body cannot be written as protobuf: {error}") from None
    return body


def parse(body: bytes, cls: Any) -> Any:
    """Return the message of the class ``cls`` whose binary form is ``body``. Raises ``BadBody``."""
    from google.protobuf.message import DecodeError

    try:
        message = cls.FromString(body)
    except (DecodeError, UnicodeDecodeError) as error:
        raise BadBody(f"protobuf body: {error}") from None
    if not message.IsInitialized():
        raise BadBody(f"protobuf body: {', '.join(message.FindInitializationErrors())} is missing")
    return message


def to_builtins(value: object) -> Any:
    """Return a message in Protobuf's JSON mapping. This is an ``enc_hook`` for msgspec."""
    if not is_message(value):
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")  # msgspec's own words
    from google.protobuf import json_format

    try:
        return json_format.MessageToDict(value)
    except json_format.Error as error:
        raise ValueError(str(error)) from None


def from_builtins(cls: type, value: object) -> object:
    """Create a message from Protobuf's JSON mapping. This is a ``dec_hook`` for msgspec."""
    if not is_message_class(cls):
        return value  # msgspec reports that it is not an instance of ``cls``.
    from google.protobuf import json_format

    message = cls()
    # The parser would read a string or a list as an object without known fields.
    if not isinstance(value, dict) and not message.DESCRIPTOR.full_name.startswith("google.protobuf."):
        raise TypeError(f"Expected an object for {cls.__name__}")
    try:
        return json_format.ParseDict(value, message, ignore_unknown_fields=True)
    except json_format.Error as error:
        raise ValueError(str(error)) from None
