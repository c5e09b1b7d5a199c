"""Runs a source on one node at a time, for brokers that cannot safely share it between nodes.

An MQTT broker keeps assigning a share of the messages to a subscriber that is offline, so a shared subscription loses
the share of every node that crashes or is removed. Instead, all nodes use one session, which outlives each of them.

The broker ensures that only one node is connected, by closing the older of two connections with the same client ID.
The connected node announces itself to the others, which stand by until it withdraws or is lost. Nodes that cannot reach
each other take the session from one another in turn, which duplicates messages but loses none.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.task import deferLater

from relay.bridges.brokers.interfaces import IDLE_S, ConnectionParams
from relay.bridges.brokers.source import Source, Take
from relay.config.bridges import Source as SourceConfig

if TYPE_CHECKING:
    from relay.core.hub import Hub

REALM: Final = "$bridges"
"""The realm in which the connected node announces itself as a provider. Clients cannot provide ``$`` names."""
DRAIN_S_MAX: Final = 60.0
"""The longest total wait for messages from a node's former session.

A backlog arrives without waiting. The limit only ends a session that has a subscription which relay does not know.
"""


class ExclusiveSource(Source):
    """A source that reads only while no other node does. ``module`` must also provide ``FormerSession``."""

    def __init__(self, config: SourceConfig, site: ConnectionParams, module: Any, take: Take, hub: Hub) -> None:
        super().__init__(config, site, module, take)
        self._hub = hub
        self._procedure = f"$source.{site.shared_name}"
        self._drained = False

    async def serve(self) -> None:
        """Stand by while another node is connected, and then take over."""
        await self._wait_for_announcements()
        while self._is_held_elsewhere():
            await self._drain_former_session()
            self.works()
            await self._wait_for_announcements()
        async with self.connected(lambda site: self._module.Reader(site, self.config)) as reader:
            self._announce(True)
            try:
                await self._drain_former_session()
                await self.consume(reader)
            finally:
                self._announce(False)

    async def _wait_for_announcements(self) -> None:
        """Give another node's announcement time to arrive. The jitter keeps nodes from connecting all at once."""
        await deferLater(self.site.reactor, IDLE_S * random.uniform(0.5, 1.0))

    def _is_held_elsewhere(self) -> bool:
        others = self._hub.remote_nodes
        return others is not None and bool(others.policy(REALM, self._procedure))

    def _announce(self, connected: bool) -> None:
        self._hub.directory.providers_changed(REALM, self._procedure, int(connected), "single")

    async def _drain_former_session(self) -> None:
        """Deliver what is left in the session that this node had to itself, if there is one, and delete that session.

        The common session is subscribed by now, so no message can fall between the two.
        """
        if self._drained:
            return
        clock = self.site.reactor
        async with self.connected(lambda site: self._module.FormerSession(site, self.config)) as session:
            left_s = DRAIN_S_MAX if session.existed else 0.0
            while left_s > 0:
                began = clock.seconds()
                records = await self.read(session)
                left_s -= clock.seconds() - began
                if not records:
                    break
                await self.deliver(session, records)
            session.delete_on_close()
        self._drained = True
