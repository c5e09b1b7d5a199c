"""Storage quotas, in total and per realm. Every kind of store counts bytes in the same way.

A message is charged for its frame plus ``OVERHEAD_BYTES``, so that empty messages count too.
"""

from __future__ import annotations

from typing import Final

OVERHEAD_BYTES: Final = 128
"""Approximate cost of a message in addition to its frame. This is the cost in memory; on disk it is less."""
READ_BYTES_MAX: Final = 8_388_608
"""Approximate limit on the frames returned by one read. Callers continue from the last result to get more."""
FORGET_SHARE: Final = 0.9
"""Fraction of ``store.queues_max`` at which empty queues are deleted. New queues number their messages above the
highest number of any deleted queue, so that no number is reused.
"""


class StorageQuota:
    """Tracks stored bytes, in total and per realm, against their limits. A limit of 0 means unlimited."""

    __slots__ = ("bytes", "bytes_max", "realm_bytes_max", "realms")

    def __init__(self, bytes_max: int, realm_bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.realm_bytes_max = realm_bytes_max
        self.bytes = 0
        self.realms: dict[str, int] = {}

    def refuses(self, realm: str, size: int) -> str:
        """Return an error message if ``size`` more bytes in ``realm`` would exceed a limit, otherwise ""."""
        if self.bytes_max and self.bytes + size > self.bytes_max:
            return f"the store is full: it holds {self.bytes} of {self.bytes_max} bytes"
        if self.realm_bytes_max:
            held = self.realms.get(realm, 0)
            if held + size > self.realm_bytes_max:
                return f"the realm's limit is reached: {held} of {self.realm_bytes_max} bytes (store.realm_bytes_max)"
        return ""

    def add(self, realm: str, size: int) -> None:
        """Charge ``size`` bytes to ``realm``. A negative size releases them."""
        self.bytes += size
        held = self.realms.get(realm, 0) + size
        if held:
            self.realms[realm] = held
        else:
            self.realms.pop(realm, None)
