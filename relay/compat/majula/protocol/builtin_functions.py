"""The built-in functions that every Majula node offers under the provider name ``init``.

If a relay procedure with the same name is registered, it is called instead of the built-in function.

Majula is a third-party network that relay can join as a node (see docs/integrations/majula.md).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from typing import Final, Protocol

import msgspec

from relay.compat.majula.protocol.frames import DECODE_ERRORS, Int64
from relay.compat.majula.protocol.names import INIT
from relay.errors import BadBody

ALL_FUNCTIONS: Final = "allrpcs"
_encode_json: Final = msgspec.json.encode


class BuiltinContext(Protocol):
    """The clock and random source that built-in functions use."""

    def wall(self) -> float:
        """Return the Unix time in seconds."""

    def random_bytes(self, size: int) -> bytes:
        """Return ``size`` cryptographically random bytes."""


class _Sum(msgspec.Struct):
    a: Int64 | float = 0
    b: Int64 | float = 0


class _Range(msgspec.Struct):
    min: Int64 = 0
    max: Int64 = 0


class _Text(msgspec.Struct):
    s: str = ""


class _Provider(msgspec.Struct):
    rpc_provider: str = INIT


def decode_parameters[T](params: bytes, type_: type[T]) -> T:
    """Decode a call's JSON parameters as ``type_``. Raises ``BadBody``.

    Numbers may be given as strings, as they are in a URL.
    """
    try:
        return msgspec.json.decode(params, type=type_, strict=False)
    except DECODE_ERRORS as error:
        raise BadBody(f"Params: {error}") from None


def list_functions(params: bytes, services: Iterable[tuple[str, str]]) -> bytes:
    """Build the result of the built-in function ``allrpcs``, which lists one provider's functions.

    Raises ``BadBody`` for invalid parameters.
    """
    provider_id = decode_parameters(params, _Provider).rpc_provider
    functions = {function for provider, function in services if provider == provider_id}
    if provider_id == INIT:
        functions |= {*BUILTIN_FUNCTIONS, ALL_FUNCTIONS}
    return _encode_json([{"name": name, "note": ""} for name in sorted(functions)])


def _add(params: bytes, node: str, context: BuiltinContext) -> bytes:
    arguments = decode_parameters(params, _Sum)
    return _encode_json({"sum": arguments.a + arguments.b})


def _randint(params: bytes, node: str, context: BuiltinContext) -> bytes:
    arguments = decode_parameters(params, _Range)
    low, high = sorted((arguments.min, arguments.max))
    return _encode_json({"value": low + int.from_bytes(context.random_bytes(16)) % (high - low + 1)})


def _time(params: bytes, node: str, context: BuiltinContext) -> bytes:
    return _encode_json({"time": rfc3339(context.wall())})


def rfc3339(unix_s: float) -> str:
    """Format a Unix time in the RFC 3339 format that Go parses."""
    return datetime.fromtimestamp(unix_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


BUILTIN_FUNCTIONS: Final[dict[str, Callable[[bytes, str, BuiltinContext], bytes]]] = {
    "add": _add,
    "echo": lambda params, node, context: _encode_json({"echo": msgspec.Raw(params)}),
    "longtext": lambda params, node, context: _encode_json({"data": "HelloWorld " * 100}),
    "randint": _randint,
    "reverse": lambda params, node, context: _encode_json({"reversed": decode_parameters(params, _Text).s[::-1]}),
    "time": _time,
    "whoami": lambda params, node, context: _encode_json({"id": node}),
}
"""The functions by name. Each takes JSON parameters and the node ID, and returns JSON or raises ``BadBody``."""
