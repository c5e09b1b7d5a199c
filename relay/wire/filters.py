"""Transfer filters for message bodies: gzip, zstd, crc32c, md5, and any that applications register.

See ``docs/reference/protocol.md`` section 4, "Bodies". In a list of filters, the outermost filter (the one that was
applied last) comes first. A checksum is big-endian and is placed before the body. Decompression is incremental and
stops at the size limit, which bounds the cost of a decompression bomb.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Iterable
from compression import zstd
from typing import Any, Final

import crc32c

from relay.errors import FilterError
from relay.wire import kinds
from relay.wire.contracts import Filter

APPLICATION_NUMBERS: Final = range(64, 128)
GZIP_WINDOW: Final = 31  # zlib's code for a 32 KiB window with a gzip header and trailer
GZIP_LEVEL: Final = 6
# RFC 8878 section 3.1.1.1.2 recommends that decoders support 8 MiB windows. Larger ones are rejected.
ZSTD_WINDOW_LOG_MAX: Final = 23


class GzipFilter:
    """Compresses a body into exactly one gzip member (RFC 1952)."""

    name = "gzip"
    number = kinds.GZIP

    def wrap(self, body: bytes) -> bytes:
        """Compress ``body``."""
        compressor = zlib.compressobj(GZIP_LEVEL, zlib.DEFLATED, GZIP_WINDOW)
        return compressor.compress(body) + compressor.flush()

    def unwrap(self, body: bytes, bytes_max: int) -> bytes:
        """Decompress ``body``. Raises ``FilterError`` if it is corrupt or too large."""
        return _decompress(self.name, zlib.decompressobj(GZIP_WINDOW), body, bytes_max)


class ZstdFilter:
    """Compresses a body into exactly one Zstandard frame (RFC 8878)."""

    name = "zstd"
    number = kinds.ZSTD

    def wrap(self, body: bytes) -> bytes:
        """Compress ``body``."""
        compressed: bytes = zstd.compress(body)
        return compressed

    def unwrap(self, body: bytes, bytes_max: int) -> bytes:
        """Decompress ``body``. Raises ``FilterError`` if it is corrupt or too large."""
        decompressor = zstd.ZstdDecompressor(options={zstd.DecompressionParameter.window_log_max: ZSTD_WINDOW_LOG_MAX})
        return _decompress(self.name, decompressor, body, bytes_max)


class Crc32cFilter:
    """Prefixes a body with its 4-byte CRC-32C (Castagnoli, RFC 3720 appendix B.4)."""

    name = "crc32c"
    number = kinds.CRC32C

    def wrap(self, body: bytes) -> bytes:
        """Prepend the checksum."""
        checksum: int = crc32c.crc32c(body)
        return checksum.to_bytes(4) + body

    def unwrap(self, body: bytes, bytes_max: int) -> bytes:
        """Verify and remove the checksum. Raises ``FilterError`` on a mismatch."""
        payload = body[4:]
        if len(body) < 4 or crc32c.crc32c(payload) != int.from_bytes(body[:4]):
            raise FilterError("crc32c: the checksum is wrong")
        return payload


class Md5Filter:
    """Prefixes a body with its 16-byte MD5 digest (RFC 1321). This detects corruption, not tampering."""

    name = "md5"
    number = kinds.MD5

    def wrap(self, body: bytes) -> bytes:
        """Prepend the digest."""
        return hashlib.md5(body, usedforsecurity=False).digest() + body

    def unwrap(self, body: bytes, bytes_max: int) -> bytes:
        """Verify and remove the digest. Raises ``FilterError`` on a mismatch."""
        payload = body[16:]
        if hashlib.md5(payload, usedforsecurity=False).digest() != body[:16]:
            raise FilterError("md5: the digest is wrong")
        return payload


def _decompress(name: str, decompressor: Any, body: bytes, bytes_max: int) -> bytes:
    try:
        # One extra byte reveals that the limit is exceeded, and avoids 0, which means "no limit" to zlib.
        decompressed: bytes = decompressor.decompress(body, bytes_max + 1)
    except (zlib.error, zstd.ZstdError) as error:
        raise FilterError(f"{name}: {error}") from None
    if len(decompressed) > bytes_max:
        raise _too_large_error(bytes_max)
    if not decompressor.eof or decompressor.unused_data:
        raise FilterError(f"{name}: not exactly one whole frame")
    return decompressed


def _too_large_error(bytes_max: int) -> FilterError:
    return FilterError(f"the unwrapped body would exceed {bytes_max} bytes")


_built_in: Final[tuple[Filter, ...]] = (GzipFilter(), ZstdFilter(), Crc32cFilter(), Md5Filter())
_by_number: Final[dict[int, Filter]] = {filter_.number: filter_ for filter_ in _built_in}


def register(filter_: Filter) -> None:
    """Register a custom filter.

    Raises ``ValueError`` if its number is outside 64-127, or if its number or name is already in use.
    """
    if filter_.number not in APPLICATION_NUMBERS:
        raise ValueError(f"filter {filter_.name}: number {filter_.number} is not in 64-127")
    if filter_.number in _by_number or any(filter_.name == existing.name for existing in _by_number.values()):
        raise ValueError(f"filter {filter_.name} ({filter_.number}) is already registered")
    _by_number[filter_.number] = filter_


def unregister(filter_: Filter) -> None:
    """Remove a custom filter. Raises ``ValueError`` if it is not registered."""
    if filter_.number not in APPLICATION_NUMBERS or _by_number.get(filter_.number) is not filter_:
        raise ValueError(f"filter {filter_.name} is not registered")
    del _by_number[filter_.number]


def known() -> dict[str, int]:
    """Return a dictionary that maps each available filter's name to its number, sorted by number."""
    return {filter_.name: number for number, filter_ in sorted(_by_number.items())}


def _look_up_filters(numbers: Iterable[int]) -> list[Filter]:
    filters = []
    for number in numbers:
        filter_ = _by_number.get(number)
        if filter_ is None:
            raise FilterError(f"filter {number} is not known here")
        filters.append(filter_)
    if len(filters) > kinds.FILTERS_MAX:
        raise FilterError(f"{len(filters)} filters, at most {kinds.FILTERS_MAX} are allowed")
    return filters


def wrap(body: bytes, numbers: Iterable[int]) -> bytes:
    """Apply the filters ``numbers``, listed outermost first. Raises ``FilterError`` for an unknown filter."""
    for filter_ in reversed(_look_up_filters(numbers)):
        body = filter_.wrap(body)
    return body


def unwrap(body: bytes, numbers: Iterable[int], ratio_max: int, bytes_max: int) -> bytes:
    """Undo the filters ``numbers``, listed outermost first.

    Raises ``FilterError`` if a filter is unknown, a check fails, or the output of any step is too large. The limits are
    ``bytes_max`` bytes and ``ratio_max`` times the size of ``body``.
    """
    bytes_max = min(bytes_max, len(body) * ratio_max)
    for filter_ in _look_up_filters(numbers):
        body = filter_.unwrap(body, bytes_max)
        if len(body) > bytes_max:
            raise _too_large_error(bytes_max)
    return body
