"""The durations of the garbage collector's pauses, which the node's scheduler records and the metrics show."""

from __future__ import annotations

import enum
from typing import Final

from relay.util.duration_histogram import DurationHistogram


class CollectionKind(enum.Enum):
    """Which objects a collection scans. ``relay.node.process.garbage_collection`` explains the kinds."""

    YOUNG = "young"
    OLD = "old"
    FULL = "full"


collection_pauses: Final = {kind: DurationHistogram() for kind in CollectionKind}
"""Like the collector, these belong to the process. They stay empty unless the node owns it."""
