"""Lifecycle events about sessions, channel members and users, for external consumers such as webhooks.

``Hub.on_lifecycle_event`` receives the events in order. It is None when there is no consumer.
"""

from __future__ import annotations

from typing import Any

import msgspec

from relay.core.observers import CURRENT_TRACE


class LifecycleEvent(msgspec.Struct, frozen=True, omit_defaults=True):
    """A change to a session, a channel's membership or a user's presence.

    Attributes:
        event: One of ``relay.config.webhooks.OCCURRENCES``.
        at: When the event happened, in Unix milliseconds.
        since: When the member joined the channel, in Unix milliseconds.
        member: The member's ID, if it differs from the session ID.
        reason: Why the session ended.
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


def with_current_trace(event: LifecycleEvent) -> LifecycleEvent:
    """Return the event with the current trace attached, if there is one."""
    trace = CURRENT_TRACE.get()
    return msgspec.structs.replace(event, traceparent=trace) if trace else event
