"""The client frame format of the "due" game server framework, and the mapping of route numbers to relay names.

    u32 size of the rest │ u8 header (0x80: heartbeat) │ route │ seq │ payload

``route`` is a number that says what the message is for, and ``seq`` is a sequence number. A heartbeat ends after the
header, or carries the server's time as an i64. The byte order and the sizes of route and seq are configurable. Route 7
maps to the name ``due.7`` unless the route table gives it another name.
"""

from __future__ import annotations

from functools import lru_cache
from struct import Struct
from typing import Final

from relay.config.due import Due
from relay.dialects.length_prefixed import KINDS, parse_integer
from relay.wire import kinds
from relay.wire.message import Message

PREFIX: Final = "due."
ROUTE: Final = "due.route"
SEQ: Final = "due.seq"
"""Metadata keys that set the route and seq with which a message is delivered."""
VERBATIM: Final = "due.verbatim"
"""A metadata key whose presence means that the body is sent without being encrypted."""
HEARTBEAT: Final = 0x80
SIZE_BYTES: Final = 4
STRUCT_CODES: Final = {0: "", 1: "b", 2: "h", 4: "i"}
CACHED_LAYOUTS_MAX: Final = 64


class FrameLayout:
    """The frame format of one configuration. ``header_struct`` packs the size, header, route and optional seq."""

    def __init__(self, options: Due) -> None:
        order = ">" if options.byte_order == "big" else "<"
        self.size_struct = Struct(f"{order}I")
        self.header_struct = Struct(f"{order}IB{STRUCT_CODES[options.route_bytes]}{STRUCT_CODES[options.seq_bytes]}")
        self.codec = kinds.CODEC_NUMBERS[options.codec]
        self.has_seq = bool(options.seq_bytes)
        self.stateful_routes = frozenset(rule.route for rule in options.routes if rule.stateful)
        self._timed_heartbeat = Struct(f"{order}IBq")
        self._route_range = _signed_range(options.route_bytes)
        self._seq_range = _signed_range(options.seq_bytes)
        self._kind_and_name_by_route = {rule.route: (KINDS[rule.kind], rule.name) for rule in options.routes}
        self._route_by_name = {rule.name: rule.route for rule in options.routes}

    def encode_header(self, route: int, seq: int, payload_bytes: int) -> bytes:
        """Encode the header that precedes a payload."""
        size = self.header_struct.size - SIZE_BYTES + payload_bytes
        if self.has_seq:
            return self.header_struct.pack(size, 0, route, seq)
        return self.header_struct.pack(size, 0, route)

    def is_data(self, frame: bytes) -> bool:
        """Return whether ``frame`` is exactly one complete frame and not a heartbeat."""
        if len(frame) < self.header_struct.size or frame[SIZE_BYTES] & HEARTBEAT:
            return False
        return bool(self.size_struct.unpack_from(frame)[0] == len(frame) - SIZE_BYTES)

    def encode_heartbeat(self, now_s: float | None) -> bytes:
        """Encode a heartbeat, including the Unix time ``now_s`` unless it is None."""
        if now_s is None:
            return self.size_struct.pack(1) + bytes((HEARTBEAT,))
        return self._timed_heartbeat.pack(self._timed_heartbeat.size - SIZE_BYTES, HEARTBEAT, int(now_s * 1e9))

    def kind_and_name_of(self, route: int) -> tuple[int, str]:
        """Return the relay message kind and name for a route."""
        return self._kind_and_name_by_route.get(route) or (kinds.PULL, f"{PREFIX}{route}")

    def route_of(self, name: str) -> int | None:
        """Return the route that maps to ``name``, or None if there is none."""
        route = self._route_by_name.get(name)
        if route is None and name.startswith(PREFIX):
            route = parse_integer(name.removeprefix(PREFIX))
            if route in self._kind_and_name_by_route:
                return None
        if route is not None and route in self._route_range:
            return route
        return None

    def route_and_seq_of(self, message: Message, route: int | None = None, seq: int = 0) -> tuple[int, int] | None:
        """Choose the route and seq with which to send ``message``.

        Values in the message's metadata take precedence over this method's arguments. If neither gives a route, it is
        derived from the message's name.
        """
        metadata = message.get(kinds.METADATA) or {}
        requested_route = parse_integer(metadata.get(ROUTE, ""))
        requested_seq = parse_integer(metadata.get(SEQ, ""))

        if requested_route is not None and requested_route in self._route_range:
            route = requested_route
        elif route is None:
            route = self.route_of(message.name)
        if requested_seq is not None and requested_seq in self._seq_range:
            seq = requested_seq
        return None if route is None else (route, seq)


@lru_cache(CACHED_LAYOUTS_MAX)
def layout_of(options: Due) -> FrameLayout:
    """Return the frame layout, cached so that a listener's connections share it."""
    return FrameLayout(options)


def _signed_range(size: int) -> range:
    if not size:
        return range(1)
    limit = 1 << (8 * size - 1)
    return range(-limit, limit)
