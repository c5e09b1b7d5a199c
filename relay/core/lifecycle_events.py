"""What happens in a node that others may want to hear of outside it: sessions, members of channels, users.

``Hub.on_occurrence`` gets each, in the order in which they happen; it is None while nobody listens.
"""

from __future__ import annotations

from typing import Any

import msgspec

from relay.core.observers import CURRENT


class LifecycleEvent(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """``event``: one of ``relay.config.webhooks.OCCURRENCES``. ``at``, ``since``: Unix time in
    ms. ``member``: the member's id where that is not its session. ``reason``: why a session ended.
    ``traceparent``: the trace of what caused it, while traces are recorded."""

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


def in_trace(occurrence: LifecycleEvent) -> LifecycleEvent:
    """``occurrence``, which happens now, with the trace that it is a part of, if any."""
    trace = CURRENT.get()
    return msgspec.structs.replace(occurrence, traceparent=trace) if trace else occurrence
