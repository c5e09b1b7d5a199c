"""Which node answers a pull: by the policy of the procedure, over the providers of all nodes.

===========================  =======================================================================================
policy                       node
===========================  =======================================================================================
``single``                   the one that has it
``round_robin``              each in turn, as often as it has providers; ``weighted``: as their weights say
``random``                   drawn, by the number of providers
``least_pending``            of two that are drawn, the one with fewer pulls of ours under way for each provider
``first``, ``last``          the one with the provider that registered first, or last, by the nodes' clocks
``sticky``                   by the ordering key, as from every other node: a node that comes or goes moves its share
===========================  =======================================================================================

The node then chooses among its own providers by the same policy. A literal name goes before a pattern, and of patterns
the narrowest counts, wherever they are registered.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Callable
from typing import Final

from relay.cluster.routing.directory import InterestDirectory, RealmDirectory
from relay.cluster.routing.peers import PeerNodes
from relay.core.rpc.load_balancing import BOUND, LABELLED, POLICIES, plain_key, variant
from relay.core.rpc.procedures import width
from relay.wire import kinds
from relay.wire.message import Message

HERE: Final = 0
"""Stands for this node among the others' bits."""
TURNS_KNOWN_MAX: Final = 10_000
"""Procedures of which it is known whose turn it is."""


def value_of(providers: int, policy: str) -> int:
    """What other nodes are told of a procedure's providers; 0: there are none."""
    return providers << 8 | POLICIES.index(policy) if providers else 0


def policy_of(there: dict[int, int]) -> str:
    """By which policy the nodes ``there`` provide; one that only newer nodes know is taken for ``round_robin``."""
    number = next(iter(there.values())) & 0xFF
    return POLICIES[number] if number < len(POLICIES) else "round_robin"


class ProviderSelector:
    """One per node, whose number is ``node``."""

    def __init__(
        self, node: int, directory: InterestDirectory, neighbours: PeerNodes, random: Callable[[], float]
    ) -> None:
        self.under_way: Counter[tuple[int, str]] = Counter()
        """Pulls that other nodes answer, by node and the key of the procedure."""
        self._node = node
        self._directory = directory
        self._neighbours = neighbours
        self._random = random
        self._turns: dict[tuple[str, str], dict[int, int]] = {}

    def policy(self, realm: str, name: str) -> str:
        """That of the providers of the procedure with the key ``name`` on other nodes; '' when there are none."""
        place = self._directory.places.get(realm)
        there = {} if place is None else self._usable(place, name, 0)
        return policy_of(there) if there else ""

    def prevails(self, realm: str, name: str) -> bool:
        """Whether a node with a larger number provides the procedure with the key ``name``."""
        place = self._directory.places.get(realm)
        there = 0 if place is None else sum(self._usable(place, name, 0))
        return any(each.node > self._node for each in self._neighbours.of(there))

    def key_of(self, realm: str, name: str) -> str:
        """By what ``under_way`` counts a pull."""
        place = self._directory.places.get(realm)
        if place is None or not len(place.provider_patterns):
            return name
        return self._best(place, name, 0)[0]

    def choose(self, realm: str, name: str, own: tuple[str, int, int] | None, message: Message, passed: int) -> int:
        """The node to ask, as a bit; 0: this one, or nobody. ``own``: of the best procedure here its key, the weight
        and the pulls under way; ``passed``: nodes that have none after all."""
        place = self._directory.places.get(realm)
        if place is None or not place.providers:
            return HERE
        best, there = self._best(place, name, passed)
        if not there or (own is not None and width(plain_key(own[0])) < width(best)):
            return HERE
        if message.fields is not None:
            best = self._narrowed(place, best, own, message)
            there = self._usable(place, best, passed)
            if not there:
                return HERE
        wanted = message.get(kinds.PROVIDER)
        if wanted is not None:
            return self._neighbours.owner(wanted) & sum(there)
        shares = {bit: value >> 8 for bit, value in there.items()}
        if own is not None and own[0] == best:
            shares[HERE] = own[1]
        policy = policy_of(there)
        if len(shares) == 1:
            return next(iter(shares))
        match policy:
            case "single":
                return HERE if HERE in shares else next(iter(shares))
            case "first":
                return min(shares, key=lambda bit: shares[bit])
            case "last":
                return max(shares, key=lambda bit: shares[bit])
            case "random":
                return self._draw(shares)
            case "least_pending":
                return self._least(plain_key(best), shares, 0 if own is None else own[2])
            case "sticky":
                return self._sticky(shares, message.get(kinds.ORDERING_KEY, ""))
            case _:
                return self._next((realm, best), shares)

    def _narrowed(self, place: RealmDirectory, best: str, own: tuple[str, int, int] | None, message: Message) -> str:
        """As ``relay.core.rpc.load_balancing.narrowed``, over all nodes."""
        key, label = message.get(kinds.ORDERING_KEY), message.get(kinds.LABEL)
        if key is not None and message.get(kinds.PROVIDER) is None:
            bound = variant(BOUND, key, best)
            if self._usable(place, bound, 0) or (own is not None and own[0] == bound):
                return bound
        return best if label is None else variant(LABELLED, label, best)

    def _best(self, place: RealmDirectory, name: str, passed: int) -> tuple[str, dict[int, int]]:
        """The narrowest name or pattern with providers on other nodes, and these."""
        there = self._usable(place, name, passed)
        if not there and len(place.provider_patterns):
            found = (key for key in place.provider_patterns.match(name) if name.startswith(key.partition("\n")[2]))
            for pattern in sorted(found, key=width):
                there = self._usable(place, pattern, passed)
                if there:
                    return pattern, there
        return name, there

    def _usable(self, place: RealmDirectory, name: str, passed: int) -> dict[int, int]:
        nodes = self._neighbours.usable & ~passed
        return {bit: value for bit, value in place.providers.get(name, {}).items() if bit & nodes}

    # --- policies -------------------------------------------------------------------------------------------------

    def _draw(self, shares: dict[int, int]) -> int:
        at = self._random() * sum(shares.values())
        for bit, share in shares.items():
            at -= share
            if at < 0:
                return bit
        return next(iter(shares))

    def _least(self, name: str, shares: dict[int, int], own: int) -> int:
        first = self._draw(shares)
        second = self._draw({bit: share for bit, share in shares.items() if bit != first})

        def load(bit: int) -> float:
            return (self.under_way[bit, name] if bit else own) / max(shares[bit], 1)

        return first if load(first) <= load(second) else second

    def _next(self, key: tuple[str, str], shares: dict[int, int]) -> int:
        """Smooth weighted round robin, as among the providers of one node."""
        if len(self._turns) >= TURNS_KNOWN_MAX:
            self._turns.clear()
        turns = self._turns.setdefault(key, {})
        for bit, share in shares.items():
            turns[bit] = turns.get(bit, 0) + share
        best = max(shares, key=lambda bit: turns[bit])
        turns[best] -= sum(shares.values())
        return best

    def _sticky(self, shares: dict[int, int], key: str) -> int:
        """Rendezvous hashing with weights: whoever asks finds the same node."""

        def score(bit: int) -> float:
            node = self._neighbours.of(bit)[0].node if bit else self._node
            drawn = int.from_bytes(hashlib.blake2b(f"{node}\0{key}".encode(), digest_size=8).digest())
            return -max(shares[bit], 1) / math.log((drawn + 1) / (2**64 + 1))

        return max(shares, key=score)
