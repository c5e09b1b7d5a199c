"""Founds or joins a cluster whose nodes find each other by discovery, and afterwards keeps finding them.

The founders are the nodes numbered 1 to ``cluster.size``. One with an empty data directory takes three steps:

1. **Look.** It waits until it sees exactly one node for each of those numbers, nothing contradicts them, and that has
   been so for long enough that discovery would have reported any other node.
2. **Pledge.** It stores the ``roster`` of those data directories, and only then announces it. It never pledges another.
3. **Found.** It starts Raft once every other founder has announced the same roster, or once a running cluster has.

A founder that meets any other running cluster is *barred*: it records that, exits, and never founds one. A node with a
higher number never founds either. It waits for a running cluster, and joins it.

``docs/internals/cluster.md`` explains why no second cluster can arise.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger

from relay.cluster.identity import NodeIdentity
from relay.cluster.links.handshake import Hello
from relay.cluster.membership.peer_finder import DialBackTransport, endpoint_of
from relay.cluster.membership.roster import make_roster, roster_of
from relay.cluster.membership.survey import Survey
from relay.config.cluster import Cluster
from relay.errors import ConfigError
from relay.interfaces import IRegistry
from relay.util.node_ids import NodeId

log = Logger()

WAITING_POLL_S: Final = 0.5
"""The longest interval between two probes of an address, while this node waits for its cluster."""
SETTLE_LOOKS: Final = 2
"""For how many intervals of ``cluster.look_s`` the founders must stay the same before a node pledges."""
START_OVER: Final = (
    "unless a cluster is running, stop all founders, delete `cluster` in their data directories, and start them again"
)
_SIZE_FEATURE: Final = re.compile(r"size ([0-9]{1,2})")


def size_feature(size: int) -> str:
    """Return the entry of ``Hello.features`` that announces ``cluster.size``."""
    return f"size {size}"


def size_of(hello: Hello) -> int:
    """Return the ``cluster.size`` of the sender of ``hello``, or 0 if it is configured with ``peers``."""
    matches = map(_SIZE_FEATURE.fullmatch, hello.features)
    return next((int(match[1]) for match in matches if match), 0)


class Founding:
    """Decides when this node may start Raft, and which of the discovered nodes it dials.

    Args:
        boot: The number that distinguishes this process from any other.
        transports: The transport for Raft, which owns the port, and that for messages.
        on_ready: Called once, when this node has founded or joined the cluster.
        refuse: Shuts this node down with the given reason.

    Attributes:
        trouble: Why this node is waiting or, once it is in the cluster, which node it refuses. Empty if neither.
    """

    def __init__(
        self,
        config: Cluster,
        identity: NodeIdentity,
        boot: int,
        transports: Sequence[DialBackTransport],
        registries: Sequence[IRegistry],
        on_ready: Callable[[], object],
        refuse: Callable[[str], object],
    ) -> None:
        self.trouble = ""
        self.survey = Survey(transports[0], registries, self._review)
        self._size = config.size
        self._look_s = config.look_s
        self._identity = identity
        self._boot = boot
        self._transports = transports
        self._clock = transports[0].reactor
        self._on_ready = on_ready
        self._refuse = refuse
        self._started_s = 0.0
        self._candidate = ""  # the roster that this node is about to pledge
        self._candidate_since_s = 0.0
        self._poll_call: IDelayedCall | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether this node has yet to found or join the cluster."""
        return not self._identity.founders

    @property
    def is_founder(self) -> bool:
        """Whether this node's number makes it one of the founders."""
        return self._identity.node <= self._size

    def start(self, port: int) -> None:
        """Start looking for the other nodes. Raise ``ConfigError`` if this node is barred from founding."""
        if self.is_waiting and self.is_founder and self._identity.barred_by:
            raise ConfigError(self._describe_bar())
        self._started_s = self._clock.seconds()
        self._poll()
        self.survey.start(port)

    def stop(self) -> None:
        """Stop looking."""
        if self._poll_call is not None and self._poll_call.active():
            self._poll_call.cancel()
        self.survey.stop()

    def undiscovered_nodes(self) -> set[NodeId]:
        """Return the nodes that this one has met before, and that discovery has had time to find, but has not."""
        if self._clock.seconds() - self._started_s < SETTLE_LOOKS * self._look_s:
            return set()
        return self._identity.peer_incarnations.keys() - self._transports[0].dialers.keys()

    def _poll(self) -> None:
        interval_s = min(WAITING_POLL_S, self._look_s) if self.is_waiting else self._look_s
        self._poll_call = self._clock.callLater(interval_s, self._poll)
        self._review()
        self.survey.refresh(self._is_current)

    def _is_current(self, hello: Hello) -> bool:
        """Return whether another probe of the sender of ``hello`` would tell this node nothing that it needs."""
        if self.is_waiting:
            return False
        dialer = self._transports[0].dialers.get(hello.node)
        if dialer is None or dialer.link is None or dialer.link.handshake.peer is None:
            return hello.boot == self._boot
        return hello.boot == dialer.link.handshake.peer.boot

    def _review(self) -> None:
        """Take whichever steps the survey now allows, and report what is left."""
        others = {address: hello for address, hello in sorted(self.survey.hellos.items()) if hello.boot != self._boot}
        trouble = ""
        if self.is_waiting:
            try:
                trouble = self._advance(others)
            except (ConfigError, OSError) as error:
                self.stop()
                self._refuse(str(error))
                return
            if not self.is_waiting:
                self._on_ready()
        if not self.is_waiting:
            trouble = self._dial(others)

        if trouble and trouble != self.trouble:
            log.info("{trouble}", trouble=trouble)
        self.trouble = trouble

    # --- before this node is in the cluster ---------------------------------------------------------------------------

    def _advance(self, others: dict[str, Hello]) -> str:
        """Try to found or join the cluster, and return why this node must still wait.

        Raises:
            ConfigError: This node must not run.
            OSError: The identity file cannot be written.
        """
        identity = self._identity
        running = {address: hello for address, hello in others.items() if hello.founders}
        for hello in running.values():
            if identity.roster and roster_of(hello) == identity.roster:
                identity.record_founding(hello.founders, identity.roster)
                return ""
        for hello in running.values():
            # A founder pledges before the cluster exists. So if this node has a founder's number, it is an impostor.
            if self.is_founder or identity.node in hello.founders:
                identity.record_bar(hello.founders)
                raise ConfigError(self._describe_bar())
            identity.record_founding(hello.founders, roster_of(hello))
            return ""

        if not self.is_founder:
            return f"waiting for a running cluster to join, because cluster.node is above cluster.size, {self._size}"
        if not identity.roster:
            reason = self._try_to_pledge(others)
            if reason:
                return reason
        return self._try_to_found(others)

    def _try_to_pledge(self, others: dict[str, Hello]) -> str:
        """Pledge to the founders in sight if that is safe, and otherwise return why not."""
        identity = self._identity
        founders = {hello.node: hello.incarnation for hello in others.values() if hello.node <= self._size}
        roster = make_roster(founders | {identity.node: identity.incarnation})
        reason = self._find_conflict(others) or self._find_missing(founders) or self._find_dissent(others, roster)
        if reason:
            self._candidate = ""
            return reason

        now_s = self._clock.seconds()
        if roster != self._candidate:
            self._candidate = roster
            self._candidate_since_s = now_s
        is_settled = now_s - self._candidate_since_s >= SETTLE_LOOKS * self._look_s
        if not is_settled or self.survey.is_exploring:
            return f"found all {self._size} founders; making sure that there is no other node or cluster"

        identity.record_pledge(roster, founders)
        return ""

    def _find_conflict(self, others: dict[str, Hello]) -> str:
        """Describe a node whose presence forbids founding, or return "" if there is none."""
        if self.survey.incompatible:
            address = min(self.survey.incompatible)
            return f"not founding: the node at {address} runs another version of relay; upgrade or stop it"

        holders = {self._identity.node: (self._boot, "this one")}
        for address, hello in others.items():
            size = size_of(hello)
            if size != self._size:
                setting = f"cluster.size {size}" if size else "cluster.peers"
                return (
                    f"not founding: node {hello.node} at {address} has {setting}, but this node has cluster.size "
                    f"{self._size}; give all nodes the same size"
                )
            boot, place = holders.setdefault(hello.node, (hello.boot, f"one at {address}"))
            if boot != hello.boot:
                return (
                    f"not founding: two nodes have the number {hello.node}, {place} and one at {address}; give each "
                    "its own cluster.node"
                )
        return ""

    def _find_missing(self, found: Iterable[int]) -> str:
        missing = set(range(1, self._size + 1)) - {self._identity.node, *found}
        if not missing:
            return ""
        return (
            f"waiting for {_name_nodes(missing)} of the {self._size} founders; start them all, with the same "
            "cluster.name and cluster.secret, where cluster.find leads to them"
        )

    def _find_dissent(self, others: dict[str, Hello], roster: str) -> str:
        """Describe a founder that has pledged another roster than ``roster``, or return "" if there is none."""
        for address, hello in others.items():
            if roster_of(hello) not in ("", roster):
                return (
                    f"not founding: node {hello.node} at {address} has agreed on other founders, so a number was used "
                    f"twice or a data directory was replaced; {START_OVER}"
                )
        return ""

    def _try_to_found(self, others: dict[str, Hello]) -> str:
        """Found the cluster if all founders have pledged this node's roster, and otherwise return why not."""
        identity = self._identity
        agreed = {hello.node for hello in others.values() if roster_of(hello) == identity.roster}
        awaited = identity.peer_incarnations.keys() - agreed
        if not awaited:
            identity.record_founding([identity.node, *identity.peer_incarnations], identity.roster)
            return ""

        for address, hello in others.items():
            if hello.node in awaited and hello.incarnation != identity.peer_incarnations[hello.node]:
                return (
                    f"not founding: node {hello.node} at {address} has another data directory than the one that this "
                    f"node agreed on; bring that one back or, {START_OVER}"
                )
        dissent = self._find_dissent(others, identity.roster)
        return dissent or f"waiting for {_name_nodes(awaited)} to agree on the founders"

    def _describe_bar(self) -> str:
        founders = self._identity.barred_by
        return (
            f"this node has met a running cluster that {_name_nodes(founders)} founded, and its data directory is not "
            f"one of theirs, so it must not found another. To join that cluster, set cluster.size to {len(founders)} "
            f"and use a number above {max(founders)} that the cluster has never had; if you change cluster.node, "
            "delete `cluster` in the data directory"
        )

    # --- once this node is in the cluster -----------------------------------------------------------------------------

    def _dial(self, others: dict[str, Hello]) -> str:
        """Dial the nodes of this cluster. Return a description of a node that does not belong to it, or ""."""
        identity = self._identity
        trouble = ""
        for address, hello in others.items():
            if hello.founders and roster_of(hello) != identity.roster:
                trouble = (
                    f"refusing node {hello.node} at {address}, which belongs to another cluster with the same name "
                    "and secret; stop that cluster, or give it its own cluster.name"
                )
            elif hello.node == identity.node or identity.refusal(hello.node, hello.incarnation):
                trouble = (
                    f"refusing the node at {address}, because its number, {hello.node}, belongs to another data "
                    "directory; stop it, or give it a new cluster.node"
                )
            elif hello.founders and hello.node not in self._transports[0].dropped:
                for transport in self._transports:
                    transport.dial_at(hello.node, endpoint_of(address))
        return trouble


def _name_nodes(nodes: Iterable[int]) -> str:
    numbers = [str(node) for node in sorted(nodes)]
    return f"{'node' if len(numbers) == 1 else 'nodes'} {', '.join(numbers)}"
