"""A client and a base test case for sessions that migrate between nodes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from relay.config import ChannelRule, Config, Timing
from relay.config.history import ChannelHistory
from relay.core.sessions.migration.manager import MigrationManager
from relay.test.support.clusters.message_cases import MessageTestCase
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.core import Core, FakeClient
from relay.wire import kinds
from relay.wire.handshake import Resume, Welcome, read
from relay.wire.message import Message


def migrations_of(core: Core) -> MigrationManager:
    """Return the core's migration manager."""
    assert core.hub.migrations is not None
    return core.hub.migrations


class MigratingClient:
    """A client that can resume its session on any node. ``arrived`` has the session frames, in order."""

    def __init__(self, cluster: MessageCluster, node: int, user: str, **more: Any) -> None:
        self.cluster = cluster
        self.arrived: list[Message] = []
        self.received = 0
        self.client = FakeClient(cluster.cores[node])
        self.welcome = self._hello(user=user, **more)

    def _hello(self, **more: Any) -> Welcome:
        self.client.send(kinds.HELLO, "", {"features": ["resume"], **more}, seq=0)
        for _ in range(30):  # the handshake may have to wait for a silent node
            self.cluster.settle(0.1)
            welcomes = [message for message in self.client.inbox if message.kind == kinds.WELCOME]
            if welcomes:
                break
        return read(welcomes[0], Welcome)

    def read(self) -> list[Message]:
        """Return the session frames received since the last call."""
        frames, self.client.peer.inbox = self.client.peer.inbox, []
        session_frames = [message for message in frames if message.kind >= kinds.SESSION_KIND_MIN]
        self.received += len(session_frames) + sum(message.get(kinds.SKIPPED, 0) for message in frames)
        self.arrived += session_frames
        return session_frames

    def bodies(self) -> list[bytes]:
        """Return the bodies of all events and pushes so far."""
        self.read()
        return [message.body for message in self.arrived if message.kind in (kinds.EVENT, kinds.PUSH)]

    def migrate_to(self, node: int, noticed: bool = True) -> Welcome:
        """Break the connection, resume on ``node``, and return the welcome."""
        self.disconnect(noticed)
        return self.resume_on(node)

    def disconnect(self, noticed: bool = True) -> None:
        """Break the connection. The server only learns of it if ``noticed`` is set."""
        self.read()
        self.old = self.client
        if noticed:
            self.client.disconnect()

    def resume_on(self, node: int) -> Welcome:
        """Resume the session on ``node``, and return the welcome."""
        seq = self.client.seq
        self.client = FakeClient(self.cluster.cores[node])
        self.client.seq = seq
        resume = Resume(self.welcome.session, self.welcome.secret, self.received)
        return self._hello(resume=resume, user=self.welcome.user)


KEPT = ChannelRule(pattern="kept", history=ChannelHistory(kind="durable"))


class RaceTestCase(MessageTestCase):
    """Three nodes. Ann starts on node 1 and migrates; Bob stays on node 2, and Eve on node 3."""

    config = Config(channels=(KEPT,), timing=Timing(resume_bytes_max=100_000))

    def setUp(self):
        self.cluster(config=self.config)
        self.ann = MigratingClient(self.all, 1, "ann")
        self.bob = self.all.connect(2, "bob")
        self.eve = self.all.connect(3, "eve")

    def start_resume(self, node: int) -> FakeClient:
        """Send Ann's resume request to ``node`` without advancing the clock, and return her new connection."""
        ann = self.ann
        seq = ann.client.seq
        ann.client = FakeClient(self.all.cores[node])
        ann.client.seq = seq
        resume = Resume(ann.welcome.session, ann.welcome.secret, ann.received)
        ann.client.send(kinds.HELLO, "", {"features": ["resume"], "resume": resume}, seq=0)
        self.all.settle()
        return ann.client

    def stall_link(self, source: int, target: int) -> Callable[[], None]:
        """Stall a link, and return a function that releases it."""
        transport = self.all.transports[source]
        transport.held.add(target)

        def release() -> None:
            transport.held.remove(target)
            transport.carry(target)
            self.all.settle(0.1)

        return release

    def resumed(self, guest: FakeClient) -> list[bool]:
        """Return the ``resumed`` flag of each welcome on a connection."""
        return [read(message, Welcome).resumed for message in guest.inbox if message.kind == kinds.WELCOME]
