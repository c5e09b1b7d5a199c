"""Builds the ``Sender`` object that identifies a session as the source of its messages.

The identifying ``from_…`` fields are encoded in advance, in both the binary and the JSON form of the protocol.
"""

from __future__ import annotations

from relay.wire import binary, text
from relay.wire.message import Sender


def sender_of(realm: str, user: str, session: str, device: str) -> Sender:
    """Return the ``Sender`` that all messages of a session share."""
    base = Sender(realm, user, session, device)
    if not (user or session or device):
        return base  # An API request has nothing to stamp.
    return Sender(realm, user, session, device, binary.stamp(base), text.stamp_json(base))
