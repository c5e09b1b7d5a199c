"""Recognizes tracked jobs by the label in their metadata."""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay import errors
from relay.wire import kinds
from relay.wire.binary import decode_frame
from relay.wire.job_tracking import TRACKING_LABEL

if TYPE_CHECKING:
    from relay.core.stores import Stores


def handle_digest_of(queue: str, frame: bytes) -> str:
    """Return the digest of a stored job's handle, or "" if it is not tracked. Messages in inboxes never are."""
    if queue.startswith("$"):
        return ""
    try:
        metadata: dict[str, str] = decode_frame(frame).get(kinds.METADATA, {})
    except errors.RemoteProtocolError:
        return ""  # A damaged job becomes a dead letter when it is delivered.
    return metadata.get(TRACKING_LABEL, "")


def require_shared_queues(stores: Stores) -> None:
    """Raise ``Unsupported`` if each node has its own queues, because another node would call a handle's job gone."""
    if stores.has_separate_queues:
        raise errors.Unsupported(
            "jobs cannot be tracked where each node has its own queues; use a cluster or `store.kind: redis`"
        )
