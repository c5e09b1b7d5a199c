"""The decoders of the routing messages between nodes."""

from __future__ import annotations

from relay.internode.codec import (
    OriginCache,
    read_counts,
    read_interest,
    read_interest_ack,
    read_number,
    read_peer_info,
)

READERS = (read_counts, read_number, read_interest, read_interest_ack, read_peer_info, OriginCache().read)
