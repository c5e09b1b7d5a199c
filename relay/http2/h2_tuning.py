"""h2 as it is used here: its limits, and the headers of answers, which are always the same."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import msgspec
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import FrameTooLargeError
from h2.settings import SettingCodes, Settings
from hpack import Decoder, Encoder

from relay.http2.call import HEAD, WELL

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_BYTES_MAX: Final = 16_384
"""What holds while nothing else is said."""
LENGTH_BYTES: Final = 3
HEADER_BYTES: Final = 9
"""Before each frame, its length at the beginning."""
HEADS_MAX: Final = 64
"""Heads that are remembered of a connection."""
WINDOW_BYTES: Final = 65_535
"""Of each call; the connection's is as large as all together, so that one that is not read does not stop the others."""


class Http2Options(msgspec.Struct, frozen=True):
    """For the connections of a listener."""

    calls_max: int = 100
    headers_bytes_max: int = 16_384
    idle_frames_max: int = 1000
    idle_s: float = 300.0


class FrameSizeGuard:
    """Looks for frames that are too long: h2 would wait for the whole of one, 16 MiB, before it says so."""

    __slots__ = ("_left", "_rest")

    def __init__(self) -> None:
        self._left = len(PREFACE)
        """How far away the next frame is."""
        self._rest = b""

    def check(self, data: bytes) -> None:
        """Look at what has come. Raises ``FrameTooLargeError``."""
        if self._rest:
            data, self._rest = self._rest + data, b""
        at, end = self._left, len(data)
        while at <= end - LENGTH_BYTES:
            size = int.from_bytes(data[at : at + LENGTH_BYTES])
            if size > FRAME_BYTES_MAX:
                raise FrameTooLargeError(f"a frame of {size} bytes; at most {FRAME_BYTES_MAX} are allowed")
            at += HEADER_BYTES + size
        if at < end:
            self._rest = data[at:]
        self._left = max(0, at - end)


class CachingHeaderDecoder(Decoder):
    """Reads a head that came before without looking it up or checking it again, 20 % of a call.

    Clients send the same one for each call of a method. When all of it is in the connection's table, it is a byte for
    each header, and means the same until something is added to the table.
    """

    def __init__(self, config: H2Configuration, bytes_max: int) -> None:
        super().__init__()
        self.max_header_list_size = bytes_max
        self._config = config
        self._known: dict[bytes, Any] = {}

    def decode(self, data: bytes, raw: bool = False) -> Any:
        """As ``Decoder``. h2 checks what it has got from here right afterwards, by its configuration."""
        block = bytes(data)
        found = self._known.get(block)
        self._config.validate_inbound_headers = self._config.normalize_inbound_headers = found is None
        if found is not None:
            return found
        found = super().decode(block, raw)
        if block.translate(None, _INDEXED):
            self._known.clear()  # it may have changed the table
        elif len(self._known) < HEADS_MAX:
            self._known[block] = found
        return found


_INDEXED: Final = bytes(range(0x81, 0xFF))
"""Each of them is a header of the table (RFC 7541 section 6.1)."""


class StaticHeaderEncoder(Encoder):
    """Writes what begins and ends a good answer without looking it up, 5 % of a call: as literals, which leave the
    connection's table as it is."""

    def encode(self, headers: Iterable[Any], huffman: bool = True) -> bytes:
        """As ``Encoder``; a table that was resized is told first."""
        known = None if self.header_table.resized else _KNOWN.get(tuple(headers))
        return super().encode(headers, huffman) if known is None else known


_KNOWN: Final = {
    tuple(each): Encoder().encode([(name, value, True) for name, value in each]) for each in (HEAD, WELL)
}


def machine(options: Http2Options) -> H2Connection:
    """h2, with the limits that are said to the client."""
    config = H2Configuration(
        client_side=False, header_encoding=None, validate_outbound_headers=False, normalize_outbound_headers=False
    )
    made = H2Connection(config)
    made.local_settings = Settings(
        client=False,
        initial_values={
            SettingCodes.MAX_CONCURRENT_STREAMS: options.calls_max,
            SettingCodes.MAX_HEADER_LIST_SIZE: options.headers_bytes_max,
            SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
        },
    )
    made.encoder = StaticHeaderEncoder()
    # The setting alone is only said.
    made.decoder = CachingHeaderDecoder(config, options.headers_bytes_max)
    return made
