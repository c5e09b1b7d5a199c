"""Configures the h2 library with relay's limits and with faster header decoding."""

from __future__ import annotations

from typing import Any, Final

import msgspec
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import ConnectionTerminated
from h2.exceptions import FrameTooLargeError
from h2.settings import SettingCodes, Settings
from hpack import Decoder
from hyperframe.frame import FRAMES, GoAwayFrame

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_BYTES_MAX: Final = 16_384
"""The default maximum frame size of HTTP/2."""
LENGTH_BYTES: Final = 3
HEADER_BYTES: Final = 9
"""The size of a frame header, which starts with the payload length."""
HEADS_MAX: Final = 64
"""The maximum number of cached header blocks per connection."""
WINDOW_BYTES: Final = 65_535
"""The flow-control window of each call.

The connection's window is as large as those of all calls together, so one paused call cannot block the others.
"""


class Http2Options(msgspec.Struct, frozen=True):
    """The limits for a listener's HTTP/2 connections."""

    calls_max: int = 100
    headers_bytes_max: int = 16_384
    idle_frames_max: int = 1000
    idle_s: float = 300.0


class FrameSizeGuard:
    """Rejects an oversized frame as soon as its header arrives.

    Without this check, h2 would first buffer the whole frame, which can be up to 16 MiB.
    """

    __slots__ = ("_bytes_to_next_frame", "_partial_length")

    def __init__(self) -> None:
        self._bytes_to_next_frame = len(PREFACE)
        """The number of bytes until the next frame header."""
        self._partial_length = b""

    def check(self, data: bytes) -> None:
        """Scan received bytes. Raises ``FrameTooLargeError`` for an oversized frame."""
        if self._partial_length:
            data = self._partial_length + data
            self._partial_length = b""
        offset = self._bytes_to_next_frame
        end = len(data)
        while offset <= end - LENGTH_BYTES:
            size = int.from_bytes(data[offset : offset + LENGTH_BYTES])
            if size > FRAME_BYTES_MAX:
                raise FrameTooLargeError(f"a frame of {size} bytes; at most {FRAME_BYTES_MAX} are allowed")
            offset += HEADER_BYTES + size
        if offset < end:
            self._partial_length = data[offset:]
        self._bytes_to_next_frame = max(0, offset - end)


class CachingHeaderDecoder(Decoder):
    """An HPACK decoder that caches header blocks, so that a repeated block is not decoded and validated again.

    Decoding and validation would take 20% of the time of a call, and clients send the same block for every call to a
    method. HPACK keeps a table of the headers that a connection has used. Once all of a block's headers are in that
    table, the block consists only of one-byte references to them. Such a block always decodes to the same headers until
    the table changes, so it can be cached.
    """

    def __init__(self, config: H2Configuration, bytes_max: int) -> None:
        super().__init__()
        self.max_header_list_size = bytes_max
        self._config = config
        self._cache: dict[bytes, Any] = {}

    def decode(self, data: bytes, raw: bool = False) -> Any:
        """Decode a header block.

        h2 validates the headers right after this method returns. A cached block has already been validated, so on a
        cache hit this method turns h2's validation off for that block.
        """
        block = bytes(data)
        headers = self._cache.get(block)
        self._config.validate_inbound_headers = self._config.normalize_inbound_headers = headers is None
        if headers is not None:
            return headers
        headers = super().decode(block, raw)
        if block.translate(None, _INDEXED):
            self._cache.clear()  # The block may have changed the table.
        elif len(self._cache) < HEADS_MAX:
            self._cache[block] = headers
        return headers


_INDEXED: Final = bytes(range(0x81, 0xFF))
"""The bytes that encode an indexed header field (RFC 7541 section 6.1)."""


def _receive_goaway(frame: GoAwayFrame) -> tuple[list[Any], list[Any]]:
    """Turn a received GOAWAY frame into a ``ConnectionTerminated`` event, and do nothing else.

    This replaces h2's own handler, which would also discard the pending output and refuse to send any more.
    """
    event = ConnectionTerminated()
    event.error_code = frame.error_code
    return [], [event]


def initiate_connection(engine: H2Connection) -> None:
    """Send the server's settings, and turn off h2's enforcement of the limit on concurrent streams.

    A client may exceed the limit before it receives the settings, and h2 would respond by closing the whole connection.
    The caller must enforce the limit itself.
    """
    engine.initiate_connection()
    engine.local_settings.max_concurrent_streams = 2**31
    engine.local_settings.acknowledge()  # This applies the value at once. It is never sent.


def create_h2_connection(options: Http2Options) -> H2Connection:
    """Create an h2 connection with the limits that are advertised to the client."""
    config = H2Configuration(
        client_side=False, header_encoding=None, validate_outbound_headers=False, normalize_outbound_headers=False
    )
    connection = H2Connection(config)
    connection.local_settings = Settings(
        client=False,
        initial_values={
            SettingCodes.MAX_CONCURRENT_STREAMS: options.calls_max,
            SettingCodes.MAX_HEADER_LIST_SIZE: options.headers_bytes_max,
            SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
        },
    )
    # hyperframe may parse frame types that h2 has no handler for, such as ORIGIN. RFC 9113 says to ignore those.
    for frame_type in FRAMES.values():
        connection._frame_dispatch_table.setdefault(frame_type, connection._receive_unknown_frame)
    connection._frame_dispatch_table[GoAwayFrame] = _receive_goaway
    # The setting only advertises the header size limit; the decoder enforces it.
    connection.decoder = CachingHeaderDecoder(config, options.headers_bytes_max)
    return connection
