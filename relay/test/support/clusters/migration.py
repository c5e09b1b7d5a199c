"""A client and a base test case for sessions that migrate between nodes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from relay.config import ChannelRule, Config, Timing
from relay.config.history import ChannelHistory
from relay.core.sessions.migration.manager import MigrationManager
from relay.test.support.clusters.message_cases import MessageTestCase
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.core import Core, Guest
from relay.wire import kinds
from relay.wire.handshake import Resume, Welcome, read
from relay.wire.message import Message


def moves(core: Core) -> MigrationManager:
    """Those of a node."""
    assert core.hub.migrations is not None
    return core.hub.migrations


class Traveller:
    """A client that resumes its session at whichever node it is sent to. ``arrived``: session frames, in order."""

    def __init__(self, cluster: MessageCluster, node: int, user: str, **more: Any) -> None:
        self.cluster = cluster
        self.arrived: list[Message] = []
        self.received = 0
        self.guest = Guest(cluster.cores[node])
        self.welcome = self._hello(user=user, **more)

    def _hello(self, **more: Any) -> Welcome:
        self.guest.send(kinds.HELLO, "", {"features": ["resume"], **more}, seq=0)
        for _ in range(30):  # a node that says nothing is waited for
            self.cluster.settle(0.1)
            found = [each for each in self.guest.got if each.kind == kinds.WELCOME]
            if found:
                break
        return read(found[0], Welcome)

    def read(self) -> list[Message]:
        """What came since the last look."""
        got, self.guest.peer.got = self.guest.peer.got, []
        new = [each for each in got if each.kind >= kinds.SESSION_KIND_MIN]
        self.received += len(new) + sum(each.get(kinds.SKIPPED, 0) for each in got)
        self.arrived += new
        return new

    def bodies(self) -> list[bytes]:
        """Of all events and pushes."""
        self.read()
        return [each.body for each in self.arrived if each.kind in (kinds.EVENT, kinds.PUSH)]

    def go(self, node: int, noticed: bool = True) -> Welcome:
        """Lose the connection, and come back at ``node``; the answer."""
        self.leave(noticed)
        return self.come(node)

    def leave(self, noticed: bool = True) -> None:
        """The connection breaks."""
        self.read()
        self.old = self.guest
        if noticed:
            self.guest.vanish()

    def come(self, node: int) -> Welcome:
        """Resume."""
        seq = self.guest.seq
        self.guest = Guest(self.cluster.cores[node])
        self.guest.seq = seq
        resume = Resume(self.welcome.session, self.welcome.secret, self.received)
        return self._hello(resume=resume, user=self.welcome.user)


KEPT = ChannelRule(pattern="kept", history=ChannelHistory(kind="durable"))


class RaceTestCase(MessageTestCase):
    """Three nodes; ann moves, bob and eve stay."""

    config = Config(channels=(KEPT,), timing=Timing(resume_bytes_max=100_000))

    def setUp(self):
        self.cluster(config=self.config)
        self.ann = Traveller(self.all, 1, "ann")
        self.bob, self.eve = self.all.guest(2, "bob"), self.all.guest(3, "eve")

    def knock(self, node: int) -> Guest:
        """Ann says hello at ``node``, and time stands still."""
        ann = self.ann
        seq, ann.guest = ann.guest.seq, Guest(self.all.cores[node])
        ann.guest.seq = seq
        resume = Resume(ann.welcome.session, ann.welcome.secret, ann.received)
        ann.guest.send(kinds.HELLO, "", {"features": ["resume"], "resume": resume}, seq=0)
        self.all.settle()
        return ann.guest

    def hold(self, source: int, target: int) -> Callable[[], None]:
        """A link carries nothing until the result is called."""
        transport = self.all.transports[source]
        transport.held.add(target)

        def release() -> None:
            transport.held.remove(target)
            transport.carry(target)
            self.all.settle(0.1)

        return release

    def resumed(self, guest: Guest) -> list[bool]:
        """What the welcomes on a connection have said."""
        return [read(each, Welcome).resumed for each in guest.got if each.kind == kinds.WELCOME]
