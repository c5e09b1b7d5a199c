"""Parses and propagates the W3C Trace Context fields ``traceparent`` and ``tracestate``.

    00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01
    │  trace_id                         span_id          flags: 01 sampled
    version

Invalid values are treated as absent, and a ``tracestate`` without a ``traceparent`` is ignored.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

from relay.wire import kinds
from relay.wire.message import Fields

TRACE_ID: Final = slice(3, 35)
"""The position of the trace ID in a ``traceparent``."""
SPAN_ID: Final = slice(36, 52)
SAMPLED: Final = 0x01
INVALID_VERSION: Final = "ff"
STATE_MEMBERS_MAX: Final = 32
STATE_LETTERS_MAX: Final = 512
"""The ``tracestate`` length that every implementation must propagate.

Longer values are shortened by dropping entries from the end.
"""

_PARENT: Final = re.compile(r"([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?", re.DOTALL)
_MEMBER: Final = re.compile(
    r"(?:[a-z][a-z0-9_\-*/]{0,255}|[a-z0-9][a-z0-9_\-*/]{0,240}@[a-z][a-z0-9_\-*/]{0,13})"
    r"=[\x20-\x2b\x2d-\x3c\x3e-\x7e]{0,255}[\x21-\x2b\x2d-\x3c\x3e-\x7e]"
)


class TraceParent(msgspec.Struct, frozen=True, gc=False):
    """A parsed ``traceparent``. The IDs are hexadecimal strings."""

    trace_id: str
    span_id: str
    flags: int = 0

    @property
    def sampled(self) -> bool:
        """Whether the originator is recording this trace."""
        return bool(self.flags & SAMPLED)


def read_parent(text: str) -> TraceParent | None:
    """Parse a ``traceparent``. Return None if it is invalid."""
    match = _PARENT.fullmatch(text)
    if match is None:
        return None
    version, trace_id, span_id, flags, extension = match.groups()
    if version == INVALID_VERSION or (version == "00" and extension is not None):
        return None
    if not trace_id.strip("0") or not span_id.strip("0"):
        return None
    return TraceParent(trace_id, span_id, int(flags, 16))


def write_parent(trace_id: int, span_id: int, flags: int = SAMPLED) -> str:
    """Format a version 00 ``traceparent``."""
    return f"00-{trace_id:032x}-{span_id:016x}-{flags:02x}"


def read_state(text: str) -> str:
    """Normalize and truncate a ``tracestate`` for propagation. Return '' if it is invalid."""
    members = [member.strip(" \t") for member in text.split(",")]
    members = [member for member in members if member]
    keys = {member.partition("=")[0] for member in members}
    if len(members) > STATE_MEMBERS_MAX or len(keys) < len(members):
        return ""
    if not all(_MEMBER.fullmatch(member) for member in members):
        return ""

    while members and sum(map(len, members)) + len(members) - 1 > STATE_LETTERS_MAX:
        members.pop()
    return ",".join(members)


def fields_of(parent: str, state: str) -> Fields:
    """Convert both values to message fields. The result is empty if ``parent`` is invalid."""
    if read_parent(parent) is None:
        return {}
    fields: Fields = {kinds.TRACEPARENT: parent}
    valid_state = read_state(state) if state else ""
    if valid_state:
        fields[kinds.TRACESTATE] = valid_state
    return fields


def fields_of_headers(parent: bytes, state: bytes) -> Fields:
    """Convert the ``traceparent`` and ``tracestate`` headers of an HTTP request to message fields."""
    return fields_of(parent.decode("latin-1"), state.decode("latin-1"))


def with_trace_context_of(fields: Fields | None, cause: Fields | None) -> Fields | None:
    """Return ``fields`` with the trace context copied from ``cause``, the fields of the triggering message.

    If ``fields`` already has a trace context, it is returned unchanged.
    """
    if not cause or kinds.TRACEPARENT not in cause or (fields and kinds.TRACEPARENT in fields):
        return fields
    trace: Fields = {number: cause[number] for number in (kinds.TRACEPARENT, kinds.TRACESTATE) if number in cause}
    return {**(fields or {}), **trace}
