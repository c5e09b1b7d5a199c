"""Refuses a large or deep body before it meets a pydantic schema that ``costly_shapes`` has found to be costly.

The limit belongs to the process, like the memory that it protects. It therefore covers every way in which a plugin can
validate what a client has written, including ``event.decode``. Programs without a node have no limit.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from relay.wire.typed.pydantic_refusals import Refusal, parse_leniently

SETTING: Final = "handlers.costly_body_bytes_max"
DEPTH_MAX: Final = 32
VALUE_BYTES: Final = 2
"""The size of the smallest value in a JSON array, with its comma."""

_limits: dict[object, int] = {}
_is_trusted: ContextVar[bool] = ContextVar("relay_trusted_value", default=False)


class RefusalCost(NamedTuple):
    """Why a schema is costly.

    Attributes:
        causes: A description of each costly part, with its remedy.
        object_tries, array_tries: How many members of a recursive union may validate the same entry of an object, or
            the same item of an array. The work is multiplied by this at each level.
        has_json_fields: Whether a text in the body may be validated as JSON.
    """

    causes: tuple[str, ...]
    object_tries: int = 1
    array_tries: int = 1
    has_json_fields: bool = False


def set_limit(node: object, bytes_max: int | None) -> None:
    """Set or remove the limit of ``node``. If a process runs several nodes, the lowest limit applies."""
    if bytes_max is None:
        _limits.pop(node, None)
    else:
        _limits[node] = bytes_max


class _TrustedValues:
    """Each stored publication of a handler enters this, and ``contextmanager`` would cost more than its decoding."""

    def __enter__(self) -> None:
        self._token = _is_trusted.set(True)

    def __exit__(self, *exception: object) -> None:
        _is_trusted.reset(self._token)


def trusted_values() -> AbstractContextManager[None, None]:
    """Lift the limit for what the application itself has written, such as a room's state."""
    return _TrustedValues()


def check_body(cost: RefusalCost, data: Any, size: int, name: str, is_json: bool) -> None:
    """Raise ``Refusal`` if ``data``, a JSON text or a decoded value of ``size`` bytes, must not be validated."""
    bytes_max = min(_limits.values(), default=None)
    if bytes_max is None or _is_trusted.get():
        return

    if size > bytes_max:
        reason = f"The value is too large for its type; at most {bytes_max} bytes are allowed"
    else:
        # pydantic parses a whole text first, so one that is malformed or too deep to parse reaches no schema.
        reason = _find_excess_nesting(cost, parse_leniently(data) if is_json else data, bytes_max)
    if reason:
        path = (name,) if name else ()
        raise Refusal([(path, f"{reason} ({SETTING})")], omitted=0)


def _find_excess_nesting(cost: RefusalCost, body: Any, bytes_max: int) -> str:
    """Return why ``body`` is nested too deeply, or "". Each part counts as often as pydantic may validate it."""
    repeated_bytes = 0
    pending = [(body, 1, 1)]
    while pending:
        value, depth, tries = pending.pop()
        size = VALUE_BYTES
        if isinstance(value, dict | list) and depth > DEPTH_MAX:
            return f"The value is nested too deeply for its type; at most {DEPTH_MAX} levels are allowed"
        if isinstance(value, dict):
            size += sum(len(str(key)) for key in value)
            pending += [(item, depth + 1, tries * cost.object_tries) for item in value.values()]
        elif isinstance(value, list):
            pending += [(item, depth + 1, tries * cost.array_tries) for item in value]
        elif isinstance(value, str | bytes):
            size += len(value)
            if cost.has_json_fields:
                pending.append((parse_leniently(value), depth, tries))

        repeated_bytes += size * (tries - 1)
        if repeated_bytes > bytes_max:
            return f"The value is nested too deeply for its recursive union, which would repeat over {bytes_max} bytes"
    return ""
