"""The ``trace`` admin operation, which reports how each message is processed, step by step, on all nodes.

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
from relay.admin.monitoring.trace_access import as_seen_by
from relay.admin.monitoring.trace_assembly import TraceAssembler, TraceFragment
from relay.admin.schema import traces as schema
from relay.admin.schema.traces import Follow, TraceShown
from relay.wire.internode import node_of

if TYPE_CHECKING:
    from relay.admin.fanout.coordinator import FanoutCoordinator
    from relay.config.api import Api
    from relay.core.hub import Hub

_FRAGMENT_DECODER: Final = msgspec.msgpack.Decoder(TraceFragment)


class TraceOperations:
    """Handles the ``trace`` operation. ``now`` is the high-resolution clock for ``MessageTracer``."""

    def __init__(
        self,
        dispatcher: AdminDispatcher,
        hub: Hub,
        config: Api,
        coordinator: FanoutCoordinator | None = None,
        now: Callable[[], float] = time.perf_counter,
    ) -> None:
        self._hub = hub
        self._coordinator = coordinator
        self._tracer = MessageTracer(hub, config, now)
        dispatcher.on_forbidden = self._tracer.forbidden
        self._last_number = 0
        dispatcher.register_stream(schema.FOLLOW, self.follow)

    def configure(self, config: Api) -> None:
        """Apply new limits."""
        self._tracer.config = config

    def follow(self, request: Follow, caller: Caller) -> AsyncGenerator[Any]:
        """Start streaming traces.

        If the caller is another node, stream only the steps recorded on this node, for the caller to assemble. Raise
        ``LimitExceeded`` if too many ``trace`` operations are running.
        """
        self._tracer.check_subscriber_limit()
        if caller.forwarded:
            return self._stream_fragments(TraceSubscriber(request, caller, self._hub))
        return self._stream_traces(request, caller)

    async def _stream_traces(self, request: Follow, caller: Caller) -> AsyncGenerator[TraceShown]:
        """Yield complete traces, assembled from the steps that each node recorded."""
        hub = self._hub
        coordinator = self._coordinator
        subscriber = TraceSubscriber(request, caller, hub)
        if hub.remote_nodes is None or coordinator is None:
            async with aclosing(self._stream_fragments(subscriber)) as fragments:
                async for fragment in fragments:
                    yield self._prepare_for(caller, fragment.shown)
            return

        request = await coordinator.resolve_node_name(request)
        local_node, nodes = coordinator.select_nodes(schema.FOLLOW, request)
        assembler = TraceAssembler(hub.wheel, subscriber.wake)

        def on_reply(node: int, packed: bytes) -> None:
            assembler.add(str(node_of(node)), _FRAGMENT_DECODER.decode(packed))

        streams = FanoutStream(hub, coordinator, schema.FOLLOW, request, caller, on_reply)
        try:
            self._tracer.add_subscriber(subscriber)
            streams.poll()
            while True:
                while subscriber.traces:
                    fragment = self._tracer.next_fragment(subscriber)
                    if local_node in nodes:
                        assembler.add(str(node_of(local_node)), fragment)

                while assembler.ready:
                    trace = assembler.ready.popleft()
                    skipped = trace.skipped + assembler.skipped
                    assembler.skipped = 0
                    yield self._prepare_for(caller, structs.replace(trace, skipped=skipped, missing=streams.missing))
                await subscriber.wait_for_traces()
        finally:
            streams.stop()
            self._tracer.remove_subscriber(subscriber)

    async def _stream_fragments(self, subscriber: TraceSubscriber) -> AsyncGenerator[TraceFragment]:
        try:
            self._tracer.add_subscriber(subscriber)
            while True:
                while subscriber.traces:
                    yield self._tracer.next_fragment(subscriber)
                await subscriber.wait_for_traces()
        finally:
            self._tracer.remove_subscriber(subscriber)

    def _prepare_for(self, caller: Caller, trace: TraceShown) -> TraceShown:
        """Number a trace and mask it. The other nodes cannot mask theirs, as they are not told the caller's role."""
        self._last_number += 1
        return structs.replace(as_seen_by(caller, trace), number=self._last_number)
