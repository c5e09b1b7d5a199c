"""Members: nodes that join a running cluster by themselves, have no vote, and are forgotten when they go.

::

    member                                          the nodes that files name (hubs)
    draws a number, begins with an empty directory
    finds one of them (``finder``) ── link ───────▶ dials back; tells whom it has links to
    links to all of them, and to other members ───▶ the leader of group 1 adds it as a learner; the slots follow
    ends, or stays away for ``forget_s``            the leader removes it; nobody dials it any more

A member's number says that it is one (``MEMBERS``), so that any leader knows whom it may remove, and nobody remembers
its incarnation. One that was removed while it lived is added again when it is back: it never had a vote to forget.
Until a member is forgotten its number is bound to what it has proved: no other token gets a link under that number.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from relay.cluster.links.handshake import REFUSED_NODE, REFUSED_PROTOCOL, Hello
from relay.cluster.membership.join_tokens import JoinTokenClaims, read_token, ticket_of
from relay.cluster.membership.peer_finder import AbsenceTracker, DialBackTransport, PeerFinder, PeerFinderOptions
from relay.cluster.multiraft.group import RaftGroup
from relay.cluster.multiraft.manager import MultiRaft
from relay.cluster.routing.multihop.codec import LEAF, PathAdvertisement
from relay.config.cluster import MEMBERS, Cluster
from relay.errors import RelayError
from relay.interfaces import IRegistry

log = Logger(namespace="relay.cluster.comers")

LOOK_S: Final = 1.0
FIRST: Final = 1
BEHIND_MAX: Final = 100
"""Entries: while writes go on, some are always waiting."""
ENDED: Final = "the token (cluster.token) has ended: make another one with `relay cluster token`"


def has_joined(groups: MultiRaft, slots: Sequence[int]) -> bool:
    """Whether this node is a learner of the keys and of all groups of ``slots``, and has applied what it has got."""
    states = (groups.groups[number].status() for number in (FIRST, *slots))
    return bool(slots) and all(
        groups.node in each.learners and each.leader and each.committed - each.applied <= BEHIND_MAX for each in states
    )


class LearnerAdmission:
    """Makes learners of members that are there, and removes those that stay away: on the node that leads ``group``."""

    def __init__(self, group: RaftGroup, there: Callable[[], set[int]], absences: AbsenceTracker) -> None:
        self._group = group
        self._there = there
        self._absences = absences
        self._asked = False

    def look(self) -> None:
        """Take the next step, and each further one when that is done."""
        group, there = self._group, self._there()
        learners = {node for node in group.status().learners if node in MEMBERS} if group.leading else set()
        gone = self._absences.overdue(learners - there)
        if self._asked or not group.leading:
            return
        if there - learners:
            self._change(group.add_learner, min(there - learners), "member {node} has joined the cluster")
        elif gone:
            self._change(group.remove, gone[0], "member {node} has stayed away, and is forgotten")

    def _change(self, ask: Callable[..., object], node: int, line: str) -> None:
        def done(members: object, error: RelayError | None) -> None:
            self._asked = False
            if error is None:  # else it is tried again at the next look
                log.info(line, node=node)
                self.look()

        self._asked = True
        ask(node, done)


class DynamicMembers:
    """What every node of a cluster does about members, also one that is a member itself. ``config.node`` is its number.
    ``raft``, ``messages``: its links. ``wall_s``: Unix time. ``refuse`` ends the node."""

    def __init__(
        self,
        config: Cluster,
        raft: DialBackTransport,
        messages: DialBackTransport,
        random: Callable[[], float],
        wall_s: Callable[[], float],
        refuse: Callable[[str], object],
    ) -> None:
        self.ticket: JoinTokenClaims | None = read_token(str(config.token))[0] if config.token else None
        """Of this node's token."""
        self._config = config
        self._raft = raft
        self._messages = messages
        self._wall_s = wall_s
        self._refuse = refuse
        own = config.members
        options = PeerFinderOptions(nodes_max=config.links_max, direct_max=own.direct_max, forget_s=own.forget_s)
        self._finders = [PeerFinder(config.node, each, random, options, self._stays) for each in (messages, raft)]
        self._registries: Sequence[IRegistry] = ()
        self._groups: MultiRaft | None = None
        self._admission: LearnerAdmission | None = None
        self._holders: dict[int, JoinTokenClaims | None] = {}  # what each member has proved; None: the secret
        self._looks = LoopingCall(self._look)
        self._looks.clock = raft.reactor

    def start(self, registries: Sequence[IRegistry], port: int) -> None:
        """A member looks for the others; those let themselves be found, at ``port``."""
        self._registries = registries
        self._looks.start(LOOK_S).addErrback(lambda failure: log.failure("looking after members", failure))
        for each in registries:
            each.start(0 if self._config.is_member else port, self._found)

    def begin(self, groups: MultiRaft) -> None:
        """The groups are there."""
        self._groups = groups
        absences = AbsenceTracker(self._raft.reactor.seconds, self._config.members.forget_s)
        if FIRST in groups.groups:
            self._admission = LearnerAdmission(groups.groups[FIRST], self.there, absences)

    def stop(self) -> None:
        """The opposite of both."""
        if self._looks.running:
            self._looks.stop()
        for each in self._registries:
            each.stop()
        self._finders[0].stop()

    def there(self) -> set[int]:
        """The members with which this node has links for Raft."""
        return {node for node in self._raft.there() if node in MEMBERS}

    def check(self, hello: Hello) -> tuple[int, str] | None:
        """Why a link is refused, as far as members and tokens are concerned."""
        config, ticket = self._config, ticket_of(hello)
        if hello.node not in MEMBERS:
            return None if ticket is None else (REFUSED_NODE, f"node {hello.node} has a token: that is for members")
        if not (hello.address.isascii() and hello.address.isdecimal()):
            return REFUSED_PROTOCOL, f"member {hello.node} names no port"
        if ticket is not None and self.ticket is not None:
            return REFUSED_PROTOCOL, "members with tokens have no links to one another"
        if ticket is not None and ticket.ends_s <= self._wall_s():
            return REFUSED_PROTOCOL, ENDED
        if self._is_anothers(hello):
            return REFUSED_NODE, f"the number {hello.node} is another member's: restart this one, to draw a new number"
        if config.alone:
            return REFUSED_PROTOCOL, "a cluster of one node takes no members: name more nodes in cluster.peers"
        there = {node for node in self._messages.there() if node in MEMBERS}
        if not config.is_member and len(there - {hello.node}) >= config.members.count_max:
            return REFUSED_PROTOCOL, f"the cluster has {len(there)} members, the limit (cluster.members.count_max)"
        return None

    def met(self, hello: Hello) -> None:
        """A member has proved its token, or the secret, which counts for more."""
        self._holders[hello.node] = ticket_of(hello)

    def learn(self, known: Mapping[int, PathAdvertisement]) -> None:
        """Who there is, by what the linked nodes say."""
        if not self._config.is_member:
            if self._admission is not None:
                self._admission.look()
            return
        finder = self._finders[0]
        finder.learn(known)
        for node, dialer in self._messages.dialers.items():
            if node not in MEMBERS and node not in self._raft.dropped:
                self._raft.point(node, dialer.address)
        if self.ticket is None and not finder.crowded:
            for path in known.values():
                if path.role != LEAF:
                    finder.dial(path)

    def _is_anothers(self, hello: Hello) -> bool:
        ticket = ticket_of(hello)
        return ticket is not None and self._holders.get(hello.node, ticket) != ticket

    def _found(self, addresses: Iterable[str]) -> None:
        if self._config.is_member and all(node in MEMBERS for node in self._messages.there()):
            self._finders[0].found(addresses)

    def _stays(self, node: int) -> bool:
        return node not in MEMBERS and not self._config.is_member

    def _look(self) -> None:
        now_s = self._wall_s()
        if self.ticket is not None and self.ticket.ends_s <= now_s:
            self._refuse(ENDED)
        dialled = [each.link for links in (self._raft, self._messages) for each in links.dialers.values()]
        for link in (*self._raft.incoming, *filter(None, dialled)):
            peer = link.handshake.peer
            ticket = ticket_of(peer)
            if peer is not None and ticket is not None and (ticket.ends_s <= now_s or self._is_anothers(peer)):
                link.end()
        for finder in self._finders:
            finder.look()
        for node in self._holders.keys() - self._raft.dialers.keys() - self._messages.dialers.keys():
            del self._holders[node]
        if self._groups is not None and self._admission is not None:
            self._admission.look()
            known = self._groups.turn.out.nodes
            for node in [node for node in known if node in MEMBERS and node not in self._raft.dialers]:
                del known[node]
