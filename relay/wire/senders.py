"""Builds a session's ``Sender``, with the ``from_…`` fields pre-encoded as both binary and JSON."""

from __future__ import annotations

from relay.wire import binary, text
from relay.wire.message import Sender


def sender_of(realm: str, user: str, session: str, device: str) -> Sender:
    """Return the ``Sender`` that all messages of a session share."""
    bare = Sender(realm, user, session, device)
    return Sender(realm, user, session, device, binary.stamp(bare), text.stamp_json(bare))
