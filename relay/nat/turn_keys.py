"""Exchanges the keys that sign TURN credentials, so that each node accepts those of the others without a secret."""

from __future__ import annotations

from functools import partial
from typing import Final

from relay.core.internode.interfaces import NO_DEADLINE, PeerRequests
from relay.nat.ice.turn.claims import key_id_of
from relay.util.bounded_table import BoundedTable
from relay.util.coroutines import error_as_result
from relay.util.node_ids import NodeId

EXCHANGE: Final = "turn.exchange_keys"
KEYS_MAX: Final = 4096
"""The key of a node that has left is kept, because its credentials are still in use. This bounds their number."""


class NodeKeys:
    """Holds this node's key, and those of the nodes that it has been linked to."""

    def __init__(self, own_key: bytes, requests: PeerRequests | None) -> None:
        self.own_key = own_key
        self._peer_keys: BoundedTable[str, bytes] = BoundedTable(KEYS_MAX)
        if requests is not None:
            requests.register(EXCHANGE, bytes, self._exchange)
            requests.observe_peers(on_ready=partial(self._start_exchange, requests))
            for peer in requests.peers():
                self._start_exchange(requests, peer)

    def find(self, key_id: str) -> bytes:
        """Return the key of the peer with this ID, or else this node's key."""
        return self._peer_keys.get(key_id, self.own_key)

    def _start_exchange(self, requests: PeerRequests, peer: NodeId) -> None:
        # The key is useful however late it comes, so there is no deadline and nothing to retry. A peer that is lost
        # meanwhile is asked again when it returns. One without TURN starts the exchange itself if it gains TURN.
        response = requests.call(peer, EXCHANGE, self.own_key, bytes, NO_DEADLINE)
        response.addCallbacks(self._store, error_as_result)

    def _exchange(self, peer_key: bytes) -> bytes:
        self._store(peer_key)
        return self.own_key

    def _store(self, key: bytes) -> None:
        self._peer_keys[key_id_of(key)] = key
