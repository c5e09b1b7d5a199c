"""Gives every node an endpoint for the tunnels of all nodes that have the same ``tunnels.domain``.

A node fetches a peer's list of tunnels when the peer reports a change, and checks it every second.
"""

from __future__ import annotations

import errno
import ipaddress
from collections.abc import Callable
from hashlib import sha256
from itertools import chain
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay import errors
from relay.nat.tunnels.endpoints import Tunnel, TunnelEndpoint
from relay.nat.tunnels.forwarding import RemoteTunnel, VisitorForwarder
from relay.nat.tunnels.ownership import Ownership, TunnelDescription, shared_settings
from relay.nat.tunnels.peer_streams import PeerStreams
from relay.nat.tunnels.registry import TunnelRegistry
from relay.util.coroutines import unwrap_first_error
from relay.util.node_ids import NodeId
from relay.wire.internode import worker_of
from relay.wire.tunnels.messages import TunnelGrant, TunnelRequest
from relay.wire.tunnels.resumable_pipe import Soon

if TYPE_CHECKING:
    from relay.nat.tunnels.remote_sessions import CarrierSession

log = Logger()

LIST: Final = "tunnels.list"
CHANGED: Final = "tunnels.changed"
PAGE_BYTES: Final = 262_144


class ListRequest(msgspec.Struct, frozen=True):
    """Asks for the encoded list of tunnels from ``offset`` on, unless it still has ``known_digest``."""

    domain: str
    known_digest: bytes
    offset: int


class ListPage(msgspec.Struct, frozen=True):
    """Part of an encoded list, with the digest of the whole. A page shorter than ``PAGE_BYTES`` is the last."""

    digest: bytes
    data: bytes
    is_draining: bool = False


class PeerTunnels:
    """Exchanges tunnels with the other nodes. With workers, only the primary worker has this object.

    Args:
        on_displaced: Called when tunnels have ended because their node is draining or lost. Their clients will probably
            reopen them on another node.
    """

    def __init__(
        self,
        registry: TunnelRegistry,
        streams: PeerStreams,
        call_soon: Soon,
        clock: IReactorTime,
        on_displaced: Callable[[], object],
    ) -> None:
        self._on_displaced = on_displaced
        self._clock = clock
        self._registry = registry
        self._requests = streams.requests
        self._forwarder = VisitorForwarder(registry, streams, call_soon)
        self._call_soon = call_soon
        self._is_enabled = True
        self._is_announcement_due = False
        self._encoded_list: ListPage | None = None
        self._tunnels_by_node: dict[NodeId, list[TunnelDescription]] = {}
        self._digests_by_node: dict[NodeId, bytes] = {}
        self._opening: dict[Tunnel, errors.Conflict | None] = {}
        """The tunnels whose clients are waiting for the reply, each with the conflict that has closed it, if any."""
        self._unserved_names: set[str] = set()
        """The remote tunnels for which this node has failed to open a port or route."""

        self._requests.register(LIST, ListRequest, self._list_tunnels)
        self._requests.register(CHANGED, int, self._apply_announcement)

    def nodes(self) -> list[NodeId]:
        """Return the other processes that can have tunnels."""
        return [node for node in self._requests.peers() if not worker_of(node)]

    async def open(self, session: CarrierSession, number: int, request: TunnelRequest) -> TunnelGrant:
        """Open an authorized tunnel, and wait until the other nodes serve it. Raises ``RelayError``."""
        await self._fetch_all()
        grant = self._registry.open_authorized(session, number, request)
        tunnel = self._registry.mux_session_of(session).tunnels[number]

        self._opening[tunnel] = None
        try:
            self._update_endpoints()
            await self._announce()
            await self._fetch_all()  # Another node may have opened the same name meanwhile.
        finally:
            conflict = self._opening.pop(tunnel, None)
        if conflict is not None:
            raise conflict
        return grant

    def local_tunnels_changed(self) -> None:
        """Notify the other nodes at the end of this reactor iteration."""
        self._encoded_list = None
        if not self._is_announcement_due:
            self._is_announcement_due = True
            self._call_soon(self._announce_if_due)

    def poll(self) -> None:
        """Catch up with the other nodes, and retry the ports that were in use. Call this every second."""
        self._fetch_all()
        if self._unserved_names:
            self._update_endpoints()

    def set_enabled(self, is_enabled: bool) -> None:
        """Start or stop accepting visitors for the tunnels of other nodes."""
        self._is_enabled = is_enabled
        self._update_endpoints()

    # --- exchanging lists -------------------------------------------------------------------------------------------

    def _announce_if_due(self) -> None:
        if self._is_announcement_due:
            self._update_endpoints()
            self._announce()

    def _announce(self) -> Deferred[list[object]]:
        self._is_announcement_due = False
        return self._requests.call_each(self.nodes(), CHANGED, self._requests.node, None)

    async def _apply_announcement(self, node: NodeId) -> None:
        """Serve the changed tunnels of ``node``, which confirms a new one to its client when this returns."""
        await self._fetch(node)
        if self._unserved_names:
            # In a takeover, this node may just have closed the same port, which Twisted frees in the next iteration.
            await deferLater(self._clock, 0)
            self._update_endpoints()

    def _has_loopback_interface(self) -> bool:
        return ipaddress.ip_address(self._registry.accounts.config.interface).is_loopback

    def _describe_local_tunnels(self) -> list[TunnelDescription]:
        is_loopback = self._has_loopback_interface()
        return [
            TunnelDescription(
                node=self._requests.node,
                label=tunnel.label,
                owner=endpoint.owner,
                account=tunnel.account.key,
                request=tunnel.request,
                port=endpoint.ingress.port,
                opened_at_s=tunnel.opened_at_s,
                is_healthy=tunnel.healthy,
                is_attached=tunnel.is_attached,
                is_loopback=is_loopback,
            )
            for endpoint in self._registry.endpoints.values()
            for tunnel in endpoint.tunnels
        ]

    def _list_tunnels(self, request: ListRequest) -> ListPage | None:
        if request.domain != self._registry.accounts.config.domain:
            raise errors.NotFound("this node has another tunnels.domain")
        if self._encoded_list is None:
            data = msgspec.msgpack.encode(self._describe_local_tunnels())
            self._encoded_list = ListPage(sha256(data).digest(), data)

        encoded = self._encoded_list
        if encoded.digest == request.known_digest:
            return None
        return ListPage(
            encoded.digest, encoded.data[request.offset : request.offset + PAGE_BYTES], self._registry.is_stopping()
        )

    def _fetch_all(self) -> Deferred[list[None]]:
        nodes = self.nodes()
        for lost_node in self._tunnels_by_node.keys() - nodes:
            self._forget(lost_node)
        fetched = gatherResults([Deferred.fromCoroutine(self._fetch(node)) for node in nodes], consumeErrors=True)
        return fetched.addErrback(unwrap_first_error)

    async def _fetch(self, node: NodeId) -> None:
        data = b""
        while True:
            request = ListRequest(
                self._registry.accounts.config.domain, self._digests_by_node.get(node, b""), len(data)
            )
            try:
                page = await self._requests.call(node, LIST, request, ListPage | None)
            except errors.NotFound:
                self._forget(node)
                return
            except errors.Unavailable:
                return  # The next poll tries again.
            if page is None:
                return
            data += page.data
            if len(page.data) < PAGE_BYTES:
                break

        # If the list changed between two pages, the node announces that, and it is fetched again.
        if sha256(data).digest() == page.digest:
            self._digests_by_node[node] = page.digest
            tunnels = msgspec.msgpack.decode(data, type=list[TunnelDescription])
            if page.is_draining and len(tunnels) < len(self._tunnels_by_node.get(node, ())):
                self._on_displaced()
            self._tunnels_by_node[node] = tunnels
            self._update_endpoints()

    def _forget(self, node: NodeId) -> None:
        self._digests_by_node.pop(node, None)
        if self._tunnels_by_node.pop(node, None):
            self._on_displaced()
            self._update_endpoints()

    # --- updating endpoints -----------------------------------------------------------------------------------------

    def _update_endpoints(self) -> None:
        remote_tunnels = chain(*self._tunnels_by_node.values()) if self._is_enabled else ()
        ownership = Ownership([*self._describe_local_tunnels(), *remote_tunnels])

        for name, endpoint in list(self._registry.endpoints.items()):
            # Add the remote tunnels first, so that the port stays open during a takeover.
            self._set_remote_tunnels(endpoint, ownership.tunnels_by_name.get(name, []))
            for tunnel in list(endpoint.tunnels):
                if tunnel.label in ownership.errors_by_label:
                    self._close_for_conflict(tunnel, ownership.errors_by_label[tunnel.label])

        self._unserved_names.intersection_update(ownership.tunnels_by_name)
        for name, tunnels in ownership.tunnels_by_name.items():
            try:
                self._serve(tunnels)
            except (errors.RelayError, OSError) as error:
                if name not in self._unserved_names:
                    _log_unserved(tunnels[0], error)
                self._unserved_names.add(name)
            else:
                self._unserved_names.discard(name)

    def _serve(self, tunnels: list[TunnelDescription]) -> None:
        """Ensure that the tunnels of one name have an endpoint that listens. Raises ``RelayError`` or ``OSError``."""
        first = tunnels[0]
        endpoint = self._registry.endpoints.get(first.request.name)
        if endpoint is None:
            endpoint = self._registry.add_endpoint(first.request, first.owner, first.port)
            self._set_remote_tunnels(endpoint, tunnels)
        if first.port and first.is_loopback and not self._has_loopback_interface():
            raise errors.Denied("its own node keeps the port private (tunnels.interface)")
        endpoint.ingress.listen()

    def _set_remote_tunnels(self, endpoint: TunnelEndpoint, tunnels: list[TunnelDescription]) -> None:
        existing = {tunnel.label: tunnel for tunnel in endpoint.remote_tunnels}
        descriptions = [tunnel for tunnel in tunnels if tunnel.node != self._requests.node and _fits(tunnel, endpoint)]
        if descriptions == [tunnel.description for tunnel in existing.values()]:
            return

        endpoint.remote_tunnels = []
        for description in descriptions:
            tunnel = existing.get(description.label) or RemoteTunnel(description, self._forwarder)
            tunnel.description = description
            endpoint.remote_tunnels.append(tunnel)
        self._registry.update_or_remove(endpoint)

    def _close_for_conflict(self, tunnel: Tunnel, conflict: errors.Conflict) -> None:
        if tunnel in self._opening:
            self._opening[tunnel] = conflict
            self._registry.close(tunnel)
        else:
            self._registry.close(tunnel, str(conflict))


def _log_unserved(tunnel: TunnelDescription, error: Exception) -> None:
    name = tunnel.request.name
    if tunnel.is_loopback and isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
        # This is normal for a trial cluster, whose nodes share one loopback interface.
        log.info(
            "another process, probably a node on this machine, has the port {port} of the tunnel {name}; "
            "this node takes it over when it is free",
            port=tunnel.port,
            name=name,
        )
    else:
        log.warn("visitors cannot reach the tunnel {name} here: {error}", name=name, error=str(error))


def _fits(tunnel: TunnelDescription, endpoint: TunnelEndpoint) -> bool:
    has_same_settings = shared_settings(tunnel.request) == shared_settings(endpoint.request)
    return has_same_settings and tunnel.owner == endpoint.owner and tunnel.port == endpoint.ingress.port
