"""Lets the recoveries of a large channel share their decoded and encoded events.

After a restart, hundreds of members replay the same publications. Each still reads them from the store. The cache is
keyed by what was read, so trimming, purging or restoring a history cannot make an entry wrong.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final

from relay.core.channels.histories import event_of
from relay.core.sessions.message_batch import MessageBatch
from relay.interfaces.records import Publication
from relay.wire import kinds
from relay.wire.message import Message

MEMBERS_MIN: Final = 25
"""In a channel with fewer members, an entry would rarely be used again."""
BLOCK_OFFSETS: Final = 16
CACHED_BYTES_MAX: Final = 16 << 20
EVENT_OVERHEAD_BYTES: Final = 600
COPIES: Final = 4
"""A body is held as it was stored, as a message, as a frame and as part of the joined frames."""

Block = tuple[Publication, ...]


def split_into_blocks(publications: Iterable[Publication]) -> Iterator[Block]:
    """Divide publications at fixed offsets, so that recoveries from different positions have blocks in common."""
    for _, block in groupby(publications, lambda publication: publication.offset // BLOCK_OFFSETS):
        yield tuple(block)


class ReplayCache:
    """The most recently replayed blocks of publications."""

    def __init__(self) -> None:
        self._batches: OrderedDict[tuple[str, Block], MessageBatch | None] = OrderedDict()
        self._bytes = 0

    def batch_for(self, epoch: str, block: Block, now_ms: int) -> MessageBatch | None:
        """Return the events of ``block``, or None if one of them depends on the receiver or on the time."""
        key = epoch, block
        if key in self._batches:
            self._batches.move_to_end(key)
            return self._batches[key]

        events = [event_of(publication, epoch, now_ms) for publication in block]
        batch = MessageBatch(events) if all(map(_is_same_for_everybody, events)) else None
        self._batches[key] = batch
        self._bytes += _estimate_bytes(block)
        while self._bytes > CACHED_BYTES_MAX:
            (_, oldest_block), _ = self._batches.popitem(last=False)
            self._bytes -= _estimate_bytes(oldest_block)
        return batch


def _is_same_for_everybody(event: Message) -> bool:
    return not event.flags and event.get(kinds.TTL_MS) is None and event.get(kinds.FILTERS) is None


def _estimate_bytes(block: Block) -> int:
    return sum(COPIES * publication.size + EVENT_OVERHEAD_BYTES for publication in block)
