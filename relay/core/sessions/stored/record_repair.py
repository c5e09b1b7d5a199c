"""Repairs malformed session records.

Stored by relay 0.4: a member's ``info`` as JSON in the middle of MessagePack.
"""

from __future__ import annotations

import json
from typing import Final

import msgspec

INFO_KEY: Final = msgspec.msgpack.encode("info")
# These tables are indexed by the first byte of a MessagePack value.
NUMBER_BYTES: Final = {0xCA: 4, 0xCB: 8, 0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8, 0xD0: 1, 0xD1: 2, 0xD2: 4, 0xD3: 8}
LENGTH_BYTES: Final = {0xD9: 1, 0xDA: 2, 0xDB: 4, 0xDC: 2, 0xDD: 4, 0xDE: 2, 0xDF: 4}
STRINGS: Final = frozenset((*range(0xA0, 0xC0), 0xD9, 0xDA, 0xDB))
ARRAYS: Final = frozenset((*range(0x90, 0xA0), 0xDC, 0xDD))
MAPS: Final = frozenset((*range(0x80, 0x90), 0xDE, 0xDF))


class _Reader:
    """Finds the boundaries of MessagePack values, which msgspec does not report."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.position = 0

    def read_length(self) -> int:
        """Read the header of a string, array or map."""
        first = self._data[self.position]
        start = self.position + 1
        self.position = start + LENGTH_BYTES.get(first, 0)
        if first in LENGTH_BYTES:
            return int.from_bytes(self._data[start : self.position])
        return first & (0x1F if first in STRINGS else 0x0F)

    def read_value(self) -> bytes:
        """Return the next value without decoding it."""
        start = self.position
        first = self._data[start]
        if first in STRINGS:
            length = self.read_length()
            self.position += length
        elif first in ARRAYS or first in MAPS:
            for _ in range(self.read_length() * (2 if first in MAPS else 1)):
                self.read_value()
        else:
            self.position += 1 + NUMBER_BYTES.get(first, 0)
        return self._data[start : self.position]

    def read_json(self) -> bytes:
        """Return the JSON value that starts here."""
        start = self.position
        _, length = json.JSONDecoder().raw_decode(self._data[start:].decode("latin-1"))  # One character per byte.
        self.position += length
        return self._data[start : self.position]


def extract_infos(record: bytes) -> tuple[bytes, dict[str, bytes]]:
    """Return a ``PersistedState`` record with nil in place of each ``info``, and their JSON by subscription.

    This follows the record's structure instead of searching it, because clients choose the names in it.

    Raises:
        ValueError, IndexError: If the record is damaged in another way.
    """
    reader = _Reader(record)
    reader.read_length()
    reader.read_value()  # permit
    reader.read_value()  # away_s

    infos = {}
    pieces = []
    piece_start = 0
    for _ in range(reader.read_length()):
        name = msgspec.msgpack.decode(reader.read_value())
        for _ in range(reader.read_length()):
            if reader.read_value() == INFO_KEY:
                pieces.append(record[piece_start : reader.position])
                infos[name] = reader.read_json()
                piece_start = reader.position
            else:
                reader.read_value()
    pieces.append(record[piece_start:])
    return msgspec.msgpack.encode(None).join(pieces), infos
