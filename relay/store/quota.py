"""Storage quotas, in total and per realm. Every kind of store counts bytes in the same way.

A message is charged for its frame plus ``OVERHEAD_BYTES``, so that empty messages count too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from relay.interfaces.capacity import Capacity

OVERHEAD_BYTES: Final = 128
"""The approximate size that a stored message needs in addition to its frame.

This is the overhead in memory. The overhead on disk is smaller.
"""
READ_BYTES_MAX: Final = 8_388_608
"""The approximate maximum size of the frames that one read returns. To get more, the caller must read again."""
REPORTED_REALMS_MAX: Final = 5
QUEUE_CLEANUP_FRACTION: Final = 0.9
"""Empty queues are deleted once the number of queues reaches this fraction of ``store.queues_max``.

So that no message number is reused, a new queue starts above the highest number that any deleted queue had reached.
"""


def history_channels_capacity(count: int, channels_max: int) -> Capacity:
    """Describe a store's use of ``store.channels_max``."""
    remedy = "raise store.channels_max, or give fewer channels a history"
    return Capacity("limit on channels with a history", count, channels_max, remedy)


def realm_capacities(bytes_by_realm: dict[str, int], realm_bytes_max: int) -> Iterator[Capacity]:
    """Describe the fullest realms' use of ``store.realm_bytes_max``, if that is set."""
    if not realm_bytes_max:
        return
    remedy = "raise store.realm_bytes_max, purge queues or histories, or limit each user with user_budget"
    sizes = Counter(bytes_by_realm.copy())  # Copying is atomic, and a store's writer thread may be changing the table.
    for realm, size in sizes.most_common(REPORTED_REALMS_MAX):
        yield Capacity("space for one realm", size, realm_bytes_max, remedy, realm)


class StorageQuota:
    """Tracks stored bytes, in total and per realm, against their limits. A limit of 0 means unlimited."""

    __slots__ = ("bytes", "bytes_max", "realm_bytes_max", "realms")

    def __init__(self, bytes_max: int, realm_bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.realm_bytes_max = realm_bytes_max
        self.bytes = 0
        self.realms: dict[str, int] = {}

    def refusal_for(self, realm: str, size: int) -> str:
        """Return an error message if ``size`` more bytes in ``realm`` would exceed a limit, otherwise ""."""
        if self.bytes_max and self.bytes + size > self.bytes_max:
            return f"the store is full: it holds {self.bytes} of {self.bytes_max} bytes"
        if self.realm_bytes_max:
            realm_bytes = self.realms.get(realm, 0)
            if realm_bytes + size > self.realm_bytes_max:
                limit = self.realm_bytes_max
                return f"the realm's limit is reached: {realm_bytes} of {limit} bytes (store.realm_bytes_max)"
        return ""

    def add(self, realm: str, size: int) -> None:
        """Charge ``size`` bytes to ``realm``. A negative size releases them."""
        self.bytes += size
        realm_bytes = self.realms.get(realm, 0) + size
        if realm_bytes:
            self.realms[realm] = realm_bytes
        else:
            self.realms.pop(realm, None)
