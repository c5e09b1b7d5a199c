"""The node's counters: plain numbers that a collector reads when metrics are scraped.

The ``frames_…`` and ``bytes_…`` lists are indexed by frame kind (0-255). ``bytes_in`` counts decoded bodies, while
``bytes_out`` counts whole encoded frames.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from relay.core.publication_counter import PublicationCounter

KIND_ROWS: Final = 256


class DeliveryCounts:
    """The counters of one webhook or bridge route: events delivered, waiting and dropped, and failed attempts."""

    __slots__ = ("delivered", "dropped", "failed", "waiting")

    def __init__(self) -> None:
        self.delivered = 0
        self.failed = 0
        self.waiting = 0
        self.dropped: defaultdict[str, int] = defaultdict(int)


class Metrics:
    """One node's counters, which are never reset. ``hook_seconds`` and ``hook_errors`` are shared with ``Hooks``."""

    __slots__ = (
        "accepted",
        "buffer_bytes",
        "bytes_in",
        "bytes_out",
        "call_timeouts",
        "closes",
        "delivered",
        "drops",
        "errors",
        "frames_in",
        "frames_out",
        "goodbyes",
        "handler_calls",
        "handler_seconds",
        "held",
        "hook_errors",
        "hook_seconds",
        "lag_s",
        "lag_s_max",
        "orphan_replies",
        "publications",
        "queue_acked",
        "queue_dead",
        "queue_delivered",
        "queue_expired",
        "queue_put",
        "queue_returned",
        "recovered",
        "refused",
        "resumed",
        "sessions_ended",
        "sessions_started",
        "unencodable",
        "webhooks",
    )

    def __init__(
        self, hook_seconds: defaultdict[str, float] | None = None, hook_errors: defaultdict[str, int] | None = None
    ) -> None:
        self.frames_in = [0] * KIND_ROWS
        self.frames_out = [0] * KIND_ROWS
        self.bytes_in = [0] * KIND_ROWS
        self.bytes_out = [0] * KIND_ROWS
        self.accepted: defaultdict[str, int] = defaultdict(int)
        """Connections by listener."""
        self.refused: defaultdict[str, int] = defaultdict(int)
        """Connections and handshakes refused, by reason."""
        self.closes: defaultdict[str, int] = defaultdict(int)
        """Connections ended, by reason."""
        self.errors: defaultdict[str, int] = defaultdict(int)
        """Error replies, by error name."""
        self.buffer_bytes = 0
        """The memory of all sessions' buffers, as last measured by ``MemoryBudget``."""
        self.drops = 0
        """Frames dropped because of slow consumers."""
        self.delivered = 0
        """Messages that ``Hub.deliver`` passed to sessions, counted once for each receiver."""
        self.unencodable = 0
        """Messages that some receivers did not get because their protocol cannot encode them."""
        self.sessions_started = 0
        self.sessions_ended = 0
        self.resumed = 0
        self.recovered: defaultdict[str, int] = defaultdict(int)
        """Subscriptions to channels that have a history, by whether their missed events were recovered.

        The keys are ``yes``, ``no``, and ``none`` for subscriptions that did not request recovery.
        """
        self.call_timeouts = 0
        """Calls that timed out."""
        self.orphan_replies = 0
        """Replies that matched no pending call."""
        self.publications: PublicationCounter | None = None
        """Counts publications by channel. It is set only while an operator is watching their rates."""
        self.queue_put = 0
        """Messages accepted by queues. The other ``queue_…`` counters track what happened to them."""
        self.queue_delivered = 0
        self.queue_acked = 0
        self.queue_returned = 0
        self.queue_dead = 0
        self.queue_expired = 0
        self.held = 0
        """Frames that had to wait for a hook or a store."""
        self.goodbyes = 0
        self.handler_calls: defaultdict[str, int] = defaultdict(int)
        self.handler_seconds: defaultdict[str, float] = defaultdict(float)
        self.hook_seconds = defaultdict(float) if hook_seconds is None else hook_seconds
        self.hook_errors = defaultdict(int) if hook_errors is None else hook_errors
        self.webhooks: dict[str, DeliveryCounts] = {}
        self.lag_s = 0.0
        self.lag_s_max = 0.0
