"""The ``trace`` admin operation, which streams the steps that messages take on this node and all others.

    MessageTracer (this node) ──┐
    FanoutStream (other nodes) ─┴─▶ TraceAssembler: one trace per message ─▶ the caller
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import structs

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.fanout.streams import FanoutStream
from relay.admin.monitoring.message_trace import MessageTracer, TraceSubscriber
from relay.admin.monitoring.trace_assembly import TraceAssembler, TraceFragment
from relay.admin.schema import traces as table
from relay.admin.schema.traces import Follow, TraceShown
from relay.wire.internode import node_of

if TYPE_CHECKING:
    from relay.admin.fanout.coordinator import FanoutCoordinator
    from relay.config.api import Api
    from relay.core.hub import Hub

_PART: Final = msgspec.msgpack.Decoder(TraceFragment)


class TraceOperations:
    """Handles the ``trace`` operation. ``now`` is the high-resolution clock for ``MessageTracer``."""

    def __init__(
        self, desk: AdminDispatcher, hub: Hub, config: Api, everywhere: FanoutCoordinator | None = None,
        now: Callable[[], float] = time.perf_counter,
    ) -> None:  # fmt: skip
        self._hub = hub
        self._everywhere = everywhere
        self._ways = MessageTracer(hub, config, now)
        self._number = 0
        desk.take_stream(table.FOLLOW, self.follow)

    def configure(self, config: Api) -> None:
        """Apply new limits."""
        self._ways.config = config

    def follow(self, wanted: Follow, caller: Caller) -> AsyncGenerator[Any, None]:
        """Start streaming traces, or this node's trace fragments if the caller is another node.

        Raise ``LimitExceeded`` if too many traces are running.
        """
        self._ways.check()
        if caller.relayed:
            return self._parts(TraceSubscriber(wanted, caller, self._hub))
        return self._follow(wanted, caller)

    async def _follow(self, wanted: Follow, caller: Caller) -> AsyncGenerator[TraceShown, None]:
        """Yield traces assembled from the fragments of all nodes."""
        hub, everywhere = self._hub, self._everywhere
        follower = TraceSubscriber(wanted, caller, hub)
        if hub.elsewhere is None or everywhere is None:
            async with aclosing(self._parts(follower)) as parts:
                async for part in parts:
                    yield self._numbered(part.shown)
            return
        own, nodes = everywhere.chosen(table.FOLLOW, wanted)
        together = TraceAssembler(hub.wheel, follower.wake)

        def heard(node: int, packed: bytes) -> None:
            together.take(str(node_of(node)), _PART.decode(packed))

        streams = FanoutStream(hub, everywhere, table.FOLLOW, wanted, caller, heard)
        try:
            self._ways.begin(follower)
            streams.look()
            while True:
                while follower.ways:
                    part = self._ways.part(follower)
                    if own in nodes:
                        together.take(str(node_of(own)), part)
                while together.ready:
                    shown = together.ready.popleft()
                    skipped, together.skipped = shown.skipped + together.skipped, 0
                    yield self._numbered(structs.replace(shown, skipped=skipped, missing=streams.missing))
                await follower.more()
        finally:
            streams.stop()
            self._ways.end(follower)

    async def _parts(self, follower: TraceSubscriber) -> AsyncGenerator[TraceFragment, None]:
        try:
            self._ways.begin(follower)
            while True:
                while follower.ways:
                    yield self._ways.part(follower)
                await follower.more()
        finally:
            self._ways.end(follower)

    def _numbered(self, shown: TraceShown) -> TraceShown:
        self._number += 1
        return structs.replace(shown, number=self._number)
