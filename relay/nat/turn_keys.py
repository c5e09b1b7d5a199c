"""Exchanges the keys that sign TURN credentials, so that each node accepts those of the others without a secret."""

from __future__ import annotations

from typing import Final

from twisted.python.failure import Failure

from relay.core.internode.interfaces import PeerRequests
from relay.errors import RelayError, Unavailable
from relay.nat.ice.turn.claims import key_id_of
from relay.util.bounded_table import BoundedTable
from relay.util.node_ids import NodeId

EXCHANGE: Final = "turn.exchange_keys"
KEYS_MAX: Final = 4096
"""The key of a node that has left is kept, because its credentials are still in use. This bounds their number."""


class NodeKeys:
    """Holds this node's key, and those of the nodes that it has been linked to."""

    def __init__(self, own_key: bytes, requests: PeerRequests | None) -> None:
        self.own_key = own_key
        self._requests = requests
        self._peer_keys: BoundedTable[str, bytes] = BoundedTable(KEYS_MAX)
        self._contacted: set[NodeId] = set()
        if requests is not None:
            requests.register(EXCHANGE, bytes, self._exchange)

    def find(self, key_id: str) -> bytes:
        """Return the key of the peer with this ID, or else this node's key."""
        return self._peer_keys.get(key_id, self.own_key)

    def poll(self) -> None:
        """Exchange keys with the processes that have been linked since the last call."""
        if self._requests is None:
            return
        peers = set(self._requests.peers())
        new_peers = peers - self._contacted
        self._contacted = peers
        for peer in new_peers:
            response = self._requests.call(peer, EXCHANGE, self.own_key, bytes)
            response.addCallbacks(self._store, self._exchange_failed, errbackArgs=(peer,))

    def _exchange(self, peer_key: bytes) -> bytes:
        self._store(peer_key)
        return self.own_key

    def _store(self, key: bytes) -> None:
        self._peer_keys[key_id_of(key)] = key

    def _exchange_failed(self, failure: Failure, peer: NodeId) -> None:
        """Retry if the peer did not respond. A peer without TURN will start the exchange itself if it gains TURN."""
        failure.trap(RelayError)
        if failure.check(Unavailable):
            self._contacted.discard(peer)
