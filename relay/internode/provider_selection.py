"""Load balancing for RPC calls: chooses the node that serves a call, according to the procedure's policy.

    single         the node that has the provider
    round_robin    each node in turn, in proportion to its number of providers
    weighted       each node in turn, in proportion to the total weight of its providers
    random         a random node, weighted by its number of providers
    least_pending  the less loaded of two random nodes, measured by this node's calls in flight per provider
    first, last    the node whose provider registered first or last, by the nodes' clocks
    standby        as ``first``
    sticky         the node selected by a consistent hash of the call's ordering key, so all callers agree

The chosen node then applies the same policy to its own providers. A literal name takes precedence over a pattern, and a
narrower pattern over a wider one, regardless of which node has them.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Callable
from typing import Final

from relay.core.rpc.load_balancing import BOUND, LABELLED, POLICIES, plain_key, subset_key
from relay.core.rpc.procedures import specificity_key
from relay.internode.directory import InterestDirectory, RealmDirectory
from relay.internode.peers import PeerNodes
from relay.util.node_ids import NodeId, NodeMask
from relay.wire import kinds
from relay.wire.control import STANDBY
from relay.wire.message import Message

LOCAL: Final = 0
"""The value that stands for this node, which has no bit of its own in a bitmask of nodes."""
ROUND_ROBIN_MAX: Final = 10_000
"""The maximum number of procedures with round-robin state."""
_POLICIES: Final = (*POLICIES, STANDBY)
_POLICY_BITS: Final = 8
_POLICY_MASK: Final = (1 << _POLICY_BITS) - 1


def pack_providers(providers: int, policy: str) -> int:
    """Pack a procedure's provider count and policy into the integer that is announced to other nodes.

    The result is 0 if there are no providers.
    """
    if not providers:
        return 0
    return providers << _POLICY_BITS | _POLICIES.index(policy)


def unpack_policy(providers: dict[NodeMask, int]) -> str:
    """Unpack the policy from the integers built by ``pack_providers``.

    An unknown policy is treated as ``round_robin``.
    """
    index = next(iter(providers.values())) & _POLICY_MASK
    return _POLICIES[index] if index < len(_POLICIES) else "round_robin"


class ProviderSelector:
    """Chooses among the nodes that provide a procedure. ``node`` is this node's number."""

    def __init__(
        self, node: NodeId, directory: InterestDirectory, peers: PeerNodes, random: Callable[[], float]
    ) -> None:
        self.in_flight: Counter[tuple[int, str]] = Counter()
        """The number of outgoing calls in flight, by node bit and procedure key."""
        self._node = node
        self._directory = directory
        self._peers = peers
        self._random = random
        self._round_robin: dict[tuple[str, str], dict[int, int]] = {}

    def policy(self, realm: str, name: str) -> str:
        """Return the policy of a procedure's remote providers, or '' if there are none."""
        table = self._directory.realms.get(realm)
        providers = {} if table is None else self._usable_providers(table, name, 0)
        return unpack_policy(providers) if providers else ""

    def nodes(self, realm: str, name: str) -> NodeMask:
        """Return a bitmask of the other nodes that provide the procedure whose key is ``name``."""
        table = self._directory.realms.get(realm)
        return 0 if table is None else sum(self._usable_providers(table, name, 0))

    def has_provider_on_higher_node(self, realm: str, name: str) -> bool:
        """Return whether a node with a higher number than this node provides the procedure whose key is ``name``."""
        return any(peer.node > self._node for peer in self._peers.in_mask(self.nodes(realm, name)))

    def procedure_key(self, realm: str, name: str) -> str:
        """Return the procedure key (the registered name or pattern) that ``in_flight`` uses for a call to ``name``."""
        table = self._directory.realms.get(realm)
        if table is None or not len(table.provider_patterns):
            return name
        return self._best_match(table, name, 0)[0]

    def choose(
        self, realm: str, name: str, local: tuple[str, int, int] | None, message: Message, excluded: NodeMask
    ) -> NodeMask:
        """Return the node to call, as a one-bit mask, or 0 to handle the call locally.

        Args:
            local: The best matching procedure on this node, or None if there is none. It is a tuple of the procedure's
                key, its weight and its number of calls in flight.
            excluded: Bitmask of nodes to skip because they reported having no provider.
        """
        table = self._directory.realms.get(realm)
        if table is None or not table.providers:
            return LOCAL

        best_key, providers = self._best_match(table, name, excluded)
        if not providers:
            return LOCAL
        local_key, local_weight, local_in_flight = local or (None, 0, 0)
        if local_key is not None and specificity_key(plain_key(local_key)) < specificity_key(best_key):
            return LOCAL

        if message.fields is not None:
            best_key = self._narrow_key(table, best_key, local, message)
            providers = self._usable_providers(table, best_key, excluded)
            if not providers:
                return LOCAL

        provider_id = message.get(kinds.PROVIDER)
        if provider_id is not None:
            return self._peers.find_session_issuer(provider_id) & sum(providers)

        weights = {bit: value >> _POLICY_BITS for bit, value in providers.items()}
        if local_key == best_key:
            weights[LOCAL] = local_weight
        policy = unpack_policy(providers)
        if len(weights) == 1:
            return next(iter(weights))

        match policy:
            case "single":
                return LOCAL if LOCAL in weights else next(iter(weights))
            case "first" | "standby":
                return min(weights, key=lambda bit: weights[bit])
            case "last":
                return max(weights, key=lambda bit: weights[bit])
            case "random":
                return self._pick_weighted(weights)
            case "least_pending":
                return self._pick_least_loaded(plain_key(best_key), weights, local_in_flight)
            case "sticky":
                return self._pick_sticky(weights, message.get(kinds.ORDERING_KEY, ""))
            case _:
                return self._pick_round_robin((realm, best_key), weights)

    def _narrow_key(
        self, table: RealmDirectory, best: str, local: tuple[str, int, int] | None, message: Message
    ) -> str:
        """Return the variant of the procedure key ``best`` that matches the call's ordering key or label.

        ``relay.core.rpc.load_balancing.eligible_providers`` does the same for local providers.
        """
        ordering_key = message.get(kinds.ORDERING_KEY)
        label = message.get(kinds.LABEL)
        if ordering_key is not None and message.get(kinds.PROVIDER) is None:
            bound_key = subset_key(BOUND, ordering_key, best)
            if self._usable_providers(table, bound_key, 0) or (local is not None and local[0] == bound_key):
                return bound_key
        return best if label is None else subset_key(LABELLED, label, best)

    def _best_match(self, table: RealmDirectory, name: str, excluded: NodeMask) -> tuple[str, dict[int, int]]:
        """Return the narrowest matching name or pattern that has remote providers, and their nodes."""
        providers = self._usable_providers(table, name, excluded)
        if not providers and len(table.provider_patterns):
            matches = (key for key in table.provider_patterns.match(name) if name.startswith(key.partition("\n")[2]))
            for pattern in sorted(matches, key=specificity_key):
                providers = self._usable_providers(table, pattern, excluded)
                if providers:
                    return pattern, providers
        return name, providers

    def _usable_providers(self, table: RealmDirectory, name: str, excluded: NodeMask) -> dict[int, int]:
        node_mask = self._peers.usable_mask & ~excluded
        return {bit: value for bit, value in table.providers.get(name, {}).items() if bit & node_mask}

    # --- policies -------------------------------------------------------------------------------------------------

    def _pick_weighted(self, weights: dict[NodeMask, int]) -> NodeMask:
        remaining = self._random() * sum(weights.values())
        for bit, weight in weights.items():
            remaining -= weight
            if remaining < 0:
                return bit
        return next(iter(weights))

    def _pick_least_loaded(self, name: str, weights: dict[NodeMask, int], local_in_flight: int) -> NodeMask:
        first = self._pick_weighted(weights)
        second = self._pick_weighted({bit: weight for bit, weight in weights.items() if bit != first})

        def load(bit: NodeMask) -> float:
            in_flight = self.in_flight[bit, name] if bit else local_in_flight
            return in_flight / max(weights[bit], 1)

        return first if load(first) <= load(second) else second

    def _pick_round_robin(self, key: tuple[str, str], weights: dict[NodeMask, int]) -> NodeMask:
        """Choose by smooth weighted round robin, as is done among the providers of one node."""
        if len(self._round_robin) >= ROUND_ROBIN_MAX:
            self._round_robin.clear()
        scores = self._round_robin.setdefault(key, {})
        for bit, weight in weights.items():
            scores[bit] = scores.get(bit, 0) + weight
        best = max(weights, key=lambda bit: scores[bit])
        scores[best] -= sum(weights.values())
        return best

    def _pick_sticky(self, weights: dict[NodeMask, int], key: str) -> NodeMask:
        """Choose by weighted rendezvous hashing, so that every caller picks the same node."""

        def score(bit: NodeMask) -> float:
            node = self._peers.in_mask(bit)[0].node if bit else self._node
            digest = hashlib.blake2b(f"{node}\0{key}".encode(), digest_size=8).digest()
            uniform = (int.from_bytes(digest) + 1) / (2**64 + 1)
            return -max(weights[bit], 1) / math.log(uniform)

        return max(weights, key=score)
