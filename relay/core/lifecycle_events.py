"""Lifecycle events about sessions, channel members and users, for external consumers such as webhooks.

``Hub.on_lifecycle_event`` receives the events in order. It is None when there is no consumer.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from relay.core.observers import CURRENT_TRACE

OFFLINE_MESSAGE: Final = "offline_message"
MESSAGES_DROPPED: Final = "messages_dropped"


class InboxMessage(msgspec.Struct, frozen=True, omit_defaults=True):
    """The message that an ``offline_message`` event reports. ``text`` is its body, if that is short text or JSON."""

    name: str
    offset: int
    from_user: str = ""
    text: str = ""
    deliver_at: int = 0


class LifecycleEvent(msgspec.Struct, frozen=True, omit_defaults=True):
    """A change to a session, a channel's membership, or a user's presence or inbox, or a report of dropped messages.

    Attributes:
        event: One of ``relay.config.webhooks.OccurrenceName``.
        at: When the event happened, in Unix milliseconds.
        since: When the member joined the channel, in Unix milliseconds.
        member: The member's ID, if it differs from the session ID.
        reason: Why the session ended, or why messages were dropped.
        name: The channel or queue whose messages were dropped.
        count: How many were dropped.
        traceparent: The trace that caused the event, if tracing is enabled.
    """

    event: str
    realm: str
    at: int
    channel: str = ""
    user: str = ""
    session: str = ""
    device: str = ""
    member: str = ""
    role: str = ""
    info: Any = None
    since: int = 0
    reason: str = ""
    traceparent: str = ""
    message: InboxMessage | None = None
    name: str = ""
    count: int = 0


def with_current_trace(event: LifecycleEvent) -> LifecycleEvent:
    """Return the event with the current trace attached, if there is one."""
    trace = CURRENT_TRACE.get()
    return msgspec.structs.replace(event, traceparent=trace) if trace else event
