"""Invariants between the nodes of a ``MessageCluster``, checked after every frame.

- links: a peer in use is not about to be given up, and one not in use counts as disconnected. A link is used only after
  the peer has introduced itself on it. Losing one link does not fail requests to other nodes.
- knowledge: a node's view of a peer, including its tables, matches the peer's state at the version it names. No node
  overestimates what a peer knows. Channel members disappear with their node's incarnation.
- interest: a node announces every user whose session it hosts or is about to start.

A later reconnect or full update repairs most such errors, so checking only at the end of a run would miss them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from relay.internode.directory import NameIndex
from relay.internode.interest import CHANNEL, HERE, USER, WATCHED, Key
from relay.wire.names import GROUP_PREFIX, is_pattern

if TYPE_CHECKING:
    from relay.internode.exchange import MessageExchange
    from relay.internode.peers import PeerNode
    from relay.test.sim.slow_links import SlowCluster

REALM: Final = "default"


class LinkInvariants:
    """Checks the links, and calls ``violated(text)`` for each violation. ``boot`` identifies a node's incarnation."""

    def __init__(self, cluster: SlowCluster, violated: Callable[[str], object]) -> None:
        self._cluster = cluster
        self._violated = violated
        self._had: dict[tuple[int, int], dict[Key, int]] = {}
        """The interest that a node had, by incarnation and version."""
        self._known: Counter[tuple[int, int]] = Counter()
        """The highest version that a node has ever known of a peer's incarnation."""
        self._met: Counter[tuple[int, int]] = Counter()
        """The number of the last link that a peer's incarnation introduced to a node."""
        self._links: Counter[tuple[int, int]] = Counter()
        """The highest link number from any earlier incarnation of a node to a peer.

        References to links up to that number are ambiguous.
        """
        self._dead: dict[int, dict[str, int]] = defaultdict(dict)
        """For each node, the sessions that died with it, and the incarnation that hosted them."""

    def sent(self, node: int) -> None:
        """Record the current interest of ``node`` when it sends a frame."""
        interest = self._cluster.messages[node].interest
        if (interest.boot, interest.version) not in self._had:
            self._had[interest.boot, interest.version] = dict(interest.flags_by_key)

    def dies(self, node: int) -> None:
        """Record the links and sessions of ``node`` just before it dies."""
        exchange = self._cluster.messages[node]
        for each in exchange.peers.all:
            self._links[node, each.node] = max(self._links[node, each.node], each.link_number)
        for name, session in self._cluster.cores[node].hub.sessions.items():
            if session.migration is None:
                self._dead[node][name] = exchange.interest.boot

    @contextmanager
    def losing(self, node: int, other: int) -> Iterator[None]:
        """Check that ``node`` keeps waiting for replies from other peers when it loses its link to ``other``."""
        exchange = self._cluster.messages[node]
        asked = exchange.remote_nodes.queries._pending
        others = sum(each.interest.bit for each in exchange.peers.all if each.node != other)
        waiting = [number for number, each in asked.items() if each.waiting_mask & others]
        yield
        if not all(number in asked for number in waiting):
            self._violated(f"node {node} has lost {other}, and does not wait for the answers of others")

    def received(self, node: int, source: int) -> None:
        """Check the invariants after ``node`` has handled a frame from ``source``."""
        exchange = self._cluster.messages[node]
        peer = exchange.peers.by_node[source]
        known, about = peer.interest, peer.info
        if known.version > self._known[node, known.boot]:
            self._known[node, known.boot] = known.version
        if about is not None:
            self._met[node, about.boot] = about.link
        wrong = (
            self._link(node, exchange, peer)
            or self._knowledge(exchange, peer)
            or self._members(exchange, peer)
            or self._interest(node, exchange)
        )
        if wrong:
            self._violated(f"node {node}, behind a frame of {source}: {wrong}")

    def _link(self, node: int, exchange: MessageExchange, peer: PeerNode) -> str:
        if not exchange.peers.usable_mask & peer.interest.bit:
            return "" if peer.was_unusable else "it is not used, and nothing will be compared when it is back"
        if peer.lost_at is not None:
            return "it is used, and will be given up"
        boot, other = exchange.interest.boot, peer.node
        if peer.link_number > max(self._links[node, other], self._met[other, boot]):
            return f"link {peer.link_number} is used, of which the other end knows nothing"
        if peer.acked_version > self._known[other, boot]:
            return f"it is taken to know version {peer.acked_version}, and knows {self._known[other, boot]}"
        return ""

    def _knowledge(self, exchange: MessageExchange, peer: PeerNode) -> str:
        known = peer.interest
        bits = (
            {key: each for key, each in known.flags_by_key.items() if key not in known.stale}
            if known.stale
            else known.flags_by_key
        )
        if known.version and bits != self._had.get((known.boot, known.version)):
            return f"that is not what it had at version {known.version}: {bits}"
        place = exchange.directory.realms.get(REALM)
        if place is None:
            return ""
        for table, bit in ((place.subscribers, HERE), (place.watchers, WATCHED)):
            told = {name for (what, _, name), each in known.flags_by_key.items() if what == CHANNEL and each & bit}
            for name in told ^ _names(table, known.bit):
                if not (is_pattern(name) or name.startswith(GROUP_PREFIX)):
                    return f"the table and what it told differ in {name}"
        return ""

    def _members(self, exchange: MessageExchange, peer: PeerNode) -> str:
        dead, known = self._dead[peer.node], peer.interest
        for realm, name in exchange.remote_presence.channels_to_resync(known.bit) if dead and peer.was_unusable else ():
            found = exchange.remote_presence.cached_members(realm, name, ~known.bit).get(known.bit)
            if found is not None and any(dead.get(each.session, known.boot) < known.boot for each in found.members):
                return f"it has begun another life, and members of the last are still in {name}"
        return ""

    def _interest(self, node: int, exchange: MessageExchange) -> str:
        users = [each.user for each in self._cluster.cores[node].hub.sessions.values()]
        for user in (*users, *(user for _, user, _ in exchange.remote_nodes.claims)):
            if (USER, REALM, user) not in exchange.interest.flags_by_key:
                return f"{user} is here, or about to be, and is not announced"
        return ""


def _names(table: NameIndex, bit: int) -> set[str]:
    return {name for name, nodes in table.names.items() if nodes & bit}


def at_rest(cluster: SlowCluster, channels: tuple[str, ...]) -> list[str]:
    """Return the violations found once all links are up and idle.

    Each node must use every peer and know its interest. For those ``channels`` whose presence it watches, it must also
    know the members on every peer.
    """
    wrong = []
    for node, exchange in cluster.messages.items():
        watched = [name for name in channels if exchange.interest.flags_by_key.get((CHANNEL, REALM, name), 0) & WATCHED]
        for peer in exchange.peers.all:
            other, bit = peer.node, peer.interest.bit
            if not exchange.peers.usable_mask & bit or peer.was_unusable:
                wrong.append(f"node {node} does not use {other}")
            if peer.interest.flags_by_key != cluster.messages[other].interest.flags_by_key:
                wrong.append(f"node {node} knows {other} wrongly")
            for name in watched:
                there = {key for key, each in cluster.cores[other].hub.sessions.items() if name in each.subscriptions}
                found = exchange.remote_presence.cached_members(REALM, name, 0).get(bit)
                known = {each.session for each in (() if found is None else found.members)}
                if known != there:
                    wrong.append(f"node {node} knows {sorted(known)} in {name} on {other}, {sorted(there)} are there")
    return wrong
