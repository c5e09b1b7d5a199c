"""Runs a source on only one node at a time, for brokers that cannot safely divide its messages among nodes.

A source reads messages from a broker into relay. With MQTT, the obvious way to run it on several nodes would be a
shared subscription. However, the broker continues to assign messages to subscribers that are offline. The messages
assigned to a node that has crashed or been removed would be lost. Instead, all nodes take turns using a single MQTT
session, which persists when any of them goes away.

The broker ensures that only one node is connected, by closing the older of two connections with the same client ID. The
connected node tells the other nodes that it is connected. They stand by until it reports that it has disconnected, or
until it becomes unreachable. If the nodes cannot reach each other, they repeatedly take the session away from one
another. That duplicates messages, but does not lose any.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.task import deferLater

from relay.bridges.brokers.dead_letters import DeadLetterQueue
from relay.bridges.brokers.interfaces import IDLE_S, ConnectionParams
from relay.bridges.brokers.source import Deliver, Source
from relay.config.bridges import Source as SourceConfig

if TYPE_CHECKING:
    from relay.core.hub import Hub

REALM: Final = "$bridges"
"""The realm in which the connected node announces itself, by registering as the provider of a procedure.

Clients cannot imitate the announcement, because they cannot provide procedures whose names start with ``$``.
"""
DRAIN_S_MAX: Final = 60.0
"""The maximum total time to wait for messages while emptying a node's former MQTT session.

The former session is the one that the node used before it began to share a session with the other nodes.

Messages that are already queued arrive without any waiting. The limit matters only if the session has a subscription
that relay does not know about, and that keeps receiving new messages.
"""


class ExclusiveSource(Source):
    """A source that reads only while no other node is reading.

    ``module`` is the broker's module. It must provide ``FormerSession`` in addition to ``Reader``.
    """

    def __init__(
        self,
        config: SourceConfig,
        params: ConnectionParams,
        module: Any,
        deliver: Deliver,
        dead_letters: DeadLetterQueue,
        hub: Hub,
    ) -> None:
        super().__init__(config, params, module, deliver, dead_letters)
        self._hub = hub
        self._procedure = f"$source.{params.shared_name}"
        self._drained = False

    async def serve(self) -> None:
        """Stand by while another node is connected, and then take over."""
        await self._wait_for_announcements()
        while self._is_active_on_another_node():
            await self._drain_former_session()
            self.mark_healthy()
            await self._wait_for_announcements()

        async with self.connected(lambda params: self._module.Reader(params, self.config)) as reader:
            self._announce(connected=True)
            try:
                await self._drain_former_session()
                await self.consume(reader)
            finally:
                self._announce(connected=False)

    async def _wait_for_announcements(self) -> None:
        """Give another node's announcement time to arrive. The jitter keeps nodes from connecting all at once."""
        await deferLater(self.params.reactor, IDLE_S * random.uniform(0.5, 1.0))

    def _is_active_on_another_node(self) -> bool:
        remote_nodes = self._hub.remote_nodes
        return remote_nodes is not None and bool(remote_nodes.provider_policy(REALM, self._procedure))

    def _announce(self, connected: bool) -> None:
        self._hub.directory.providers_changed(REALM, self._procedure, int(connected), "single")

    async def _drain_former_session(self) -> None:
        """Empty and delete the session that this node used before it began to share one, if that session exists.

        The shared session already has its subscription at this point, so no message is missed during the switch.
        """
        if self._drained:
            return

        clock = self.params.reactor
        async with self.connected(lambda params: self._module.FormerSession(params, self.config)) as session:
            remaining_s = DRAIN_S_MAX if session.existed else 0.0
            while remaining_s > 0:
                started_at = clock.seconds()
                records = await self.read(session)
                remaining_s -= clock.seconds() - started_at
                if not records:
                    break
                await self.deliver(session, records)
            session.delete_on_close()
        self._drained = True
