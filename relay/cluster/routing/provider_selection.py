"""Load balancing for RPC calls: chooses the node that serves a call, according to the procedure's policy.

    single         the node that has the provider
    round_robin    each node in turn, in proportion to its number of providers
    weighted       each node in turn, in proportion to the total weight of its providers
    random         a random node, weighted by its number of providers
    least_pending  the less loaded of two random nodes, measured by this node's calls in flight per provider
    first, last    the node whose provider registered first or last, by the nodes' clocks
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

from relay.cluster.routing.directory import InterestDirectory, RealmDirectory
from relay.cluster.routing.peers import PeerNodes
from relay.core.rpc.load_balancing import BOUND, LABELLED, POLICIES, plain_key, variant
from relay.core.rpc.procedures import width
from relay.wire import kinds
from relay.wire.message import Message

LOCAL: Final = 0
"""The value that stands for this node, which has no bit of its own in a bitmask of nodes."""
ROUND_ROBIN_MAX: Final = 10_000
"""The maximum number of procedures with round-robin state."""


def value_of(providers: int, policy: str) -> int:
    """Pack a procedure's provider count and policy into the integer that is announced to other nodes.

    The result is 0 if there are no providers.
    """
    return providers << 8 | POLICIES.index(policy) if providers else 0


def policy_of(providers: dict[int, int]) -> str:
    """Unpack the policy from the integers built by ``value_of``. An unknown policy is treated as ``round_robin``."""
    number = next(iter(providers.values())) & 0xFF
    return POLICIES[number] if number < len(POLICIES) else "round_robin"


class ProviderSelector:
    """Chooses among the nodes that provide a procedure. ``node`` is this node's number."""

    def __init__(self, node: int, directory: InterestDirectory, peers: PeerNodes, random: Callable[[], float]) -> None:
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
        providers = {} if table is None else self._usable(table, name, 0)
        return policy_of(providers) if providers else ""

    def prevails(self, realm: str, name: str) -> bool:
        """Return whether a node with a higher number than this node provides the procedure whose key is ``name``."""
        table = self._directory.realms.get(realm)
        providers = 0 if table is None else sum(self._usable(table, name, 0))
        return any(each.node > self._node for each in self._peers.in_mask(providers))

    def key_of(self, realm: str, name: str) -> str:
        """Return the procedure key (the registered name or pattern) that ``in_flight`` uses for a call to ``name``."""
        table = self._directory.realms.get(realm)
        if table is None or not len(table.provider_patterns):
            return name
        return self._best_match(table, name, 0)[0]

    def candidates(self, realm: str, name: str) -> int:
        """Return a bitmask of the other nodes that ``choose`` considers for a plain call.

        A plain call is one that has neither a label nor an ordering key.
        """
        table = self._directory.realms.get(realm)
        if table is None:
            return 0
        nodes = sum(table.providers.get(name, ())) & self._peers.usable  # fast path: a literal name
        return nodes or (sum(self._best_match(table, name, 0)[1]) if table.providers else 0)

    def choose(self, realm: str, name: str, local: tuple[str, int, int] | None, message: Message, excluded: int) -> int:
        """Return the node to call, as a one-bit mask, or 0 to handle the call locally.

        Args:
            local: The best matching procedure on this node, or None if there is none. It is a tuple of the procedure's
                key, its weight and its number of calls in flight.
            excluded: Bitmask of nodes to skip because they reported having no provider.
        """
        table = self._directory.realms.get(realm)
        if table is None or not table.providers:
            return LOCAL
        best, providers = self._best_match(table, name, excluded)
        if not providers or (local is not None and width(plain_key(local[0])) < width(best)):
            return LOCAL
        if message.fields is not None:
            best = self._narrow_key(table, best, local, message)
            providers = self._usable(table, best, excluded)
            if not providers:
                return LOCAL
        provider_id = message.get(kinds.PROVIDER)
        if provider_id is not None:
            return self._peers.owner(provider_id) & sum(providers)
        shares = {bit: value >> 8 for bit, value in providers.items()}
        if local is not None and local[0] == best:
            shares[LOCAL] = local[1]
        policy = policy_of(providers)
        if len(shares) == 1:
            return next(iter(shares))
        match policy:
            case "single":
                return LOCAL if LOCAL in shares else next(iter(shares))
            case "first":
                return min(shares, key=lambda bit: shares[bit])
            case "last":
                return max(shares, key=lambda bit: shares[bit])
            case "random":
                return self._pick_weighted(shares)
            case "least_pending":
                return self._pick_least_loaded(plain_key(best), shares, 0 if local is None else local[2])
            case "sticky":
                return self._pick_sticky(shares, message.get(kinds.ORDERING_KEY, ""))
            case _:
                return self._next((realm, best), shares)

    def _narrow_key(
        self, table: RealmDirectory, best: str, local: tuple[str, int, int] | None, message: Message
    ) -> str:
        """Return the variant of the procedure key ``best`` that matches the call's ordering key or label.

        ``relay.core.rpc.load_balancing.narrowed`` does the same for local providers.
        """
        key, provider_id = message.get(kinds.ORDERING_KEY), message.get(kinds.LABEL)
        if key is not None and message.get(kinds.PROVIDER) is None:
            bound = variant(BOUND, key, best)
            if self._usable(table, bound, 0) or (local is not None and local[0] == bound):
                return bound
        return best if provider_id is None else variant(LABELLED, provider_id, best)

    def _best_match(self, table: RealmDirectory, name: str, excluded: int) -> tuple[str, dict[int, int]]:
        """Return the narrowest matching name or pattern that has remote providers, and their nodes."""
        providers = self._usable(table, name, excluded)
        if not providers and len(table.provider_patterns):
            found = (key for key in table.provider_patterns.match(name) if name.startswith(key.partition("\n")[2]))
            for pattern in sorted(found, key=width):
                providers = self._usable(table, pattern, excluded)
                if providers:
                    return pattern, providers
        return name, providers

    def _usable(self, table: RealmDirectory, name: str, excluded: int) -> dict[int, int]:
        nodes = self._peers.usable & ~excluded
        return {bit: value for bit, value in table.providers.get(name, {}).items() if bit & nodes}

    # --- policies -------------------------------------------------------------------------------------------------

    def _pick_weighted(self, shares: dict[int, int]) -> int:
        at = self._random() * sum(shares.values())
        for bit, share in shares.items():
            at -= share
            if at < 0:
                return bit
        return next(iter(shares))

    def _pick_least_loaded(self, name: str, shares: dict[int, int], local: int) -> int:
        first = self._pick_weighted(shares)
        second = self._pick_weighted({bit: share for bit, share in shares.items() if bit != first})

        def load(bit: int) -> float:
            return (self.in_flight[bit, name] if bit else local) / max(shares[bit], 1)

        return first if load(first) <= load(second) else second

    def _next(self, key: tuple[str, str], shares: dict[int, int]) -> int:
        """Choose by smooth weighted round robin, as is done among the providers of one node."""
        if len(self._round_robin) >= ROUND_ROBIN_MAX:
            self._round_robin.clear()
        turns = self._round_robin.setdefault(key, {})
        for bit, share in shares.items():
            turns[bit] = turns.get(bit, 0) + share
        best = max(shares, key=lambda bit: turns[bit])
        turns[best] -= sum(shares.values())
        return best

    def _pick_sticky(self, shares: dict[int, int], key: str) -> int:
        """Choose by weighted rendezvous hashing, so that every caller picks the same node."""

        def score(bit: int) -> float:
            node = self._peers.in_mask(bit)[0].node if bit else self._node
            drawn = int.from_bytes(hashlib.blake2b(f"{node}\0{key}".encode(), digest_size=8).digest())
            return -max(shares[bit], 1) / math.log((drawn + 1) / (2**64 + 1))

        return max(shares, key=score)
