"""The service that sets up peer-to-peer paths between clients (``relay.nat``).

It provides signaling, and a TURN server for clients that cannot reach each other directly.
"""

from __future__ import annotations

import hmac
import math
import secrets
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import attrs
from msgspec import structs
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.config import Config
from relay.config.direct import ExternalTurnServer, Turn
from relay.core.collaborators import HubCollaborators
from relay.errors import ConfigError, Unsupported
from relay.nat.address_proofs import AddressProofs
from relay.nat.ice.strategies import StrategyStats
from relay.nat.ice.turn import accounts
from relay.nat.ice.turn.claims import TurnClaims
from relay.nat.procedures import AddressProofProcedures, DirectProcedures, TurnProcedures
from relay.nat.signaling import SignalingService
from relay.nat.turn_keys import NodeKeys
from relay.node.auth import AuthService
from relay.node.core import CoreService
from relay.node.key_files import load_identity
from relay.node.nat._direct_admin import DirectOperations
from relay.node.nat.ice_urls import stun_urls, turn_urls
from relay.node.process.fd_limit import cap_at_half_fd_limit
from relay.node.service import NodeService, NodeServices
from relay.protocols.datagram.demux import DatagramDemuxRegistry
from relay.util.log_throttle import LogThrottle
from relay.wire.signaling import Credentials

if TYPE_CHECKING:
    from relay.core.sessions.session import Session
    from relay.nat.ice.turn.server import TurnServer
    from relay.protocols.stun.turn_relays import RelayPortPool

ID_BYTES = 9

log = Logger()


class DirectPathService(NodeService):
    """Provides the ``$direct.…`` and ``$turn.credentials`` procedures, and runs TURN if ``direct.turn`` is set.

    Attributes:
        demuxes: The demultiplexers for the UDP addresses of all listeners.
    """

    name = "signaling"

    def __init__(self, node: NodeServices) -> None:
        core = node[CoreService]
        self.demuxes = DatagramDemuxRegistry()
        self.address_proofs = AddressProofs(node.collaborators().peer_requests, time.monotonic)
        self.turn: TurnServer | None = None
        self._node_keys: NodeKeys | None = None
        self._port_pool: RelayPortPool | None = None
        self._node = node
        stats = StrategyStats()
        self._signaling = SignalingService(
            core.hub, core.node_api, node.config.direct, self._servers, lambda: secrets.token_urlsafe(ID_BYTES)
        )
        self.collectors = (DirectCollector(self._signaling, stats, lambda: self.turn),)
        core.hooks.add(self._signaling)
        core.provide(DirectProcedures(self._signaling, stats))
        core.provide(AddressProofProcedures(self.address_proofs))
        core.provide(TurnProcedures(core.hub, self._issue_credentials))
        DirectOperations(core.dispatcher, node.reactor, self._signaling, lambda: self.turn)

    def collaborators(self, collaborators: HubCollaborators) -> HubCollaborators:
        return attrs.evolve(collaborators, signaling=self._signaling)

    def startService(self) -> None:
        """Start TURN if it is configured. Raise ``ConfigError`` if this host lacks one of its addresses."""
        super().startService()
        self.reconfigure(self._node.config)

    def stopService(self) -> Deferred[Any] | None:
        """Release all TURN allocations."""
        self._stop_turn()
        return super().stopService()

    def reconfigure(self, config: Config) -> None:
        """Apply new limits and servers to future calls, and start or stop TURN as configured."""
        if config.direct.turn is None:
            self._stop_turn()
        else:
            self._configure_turn(config.direct.turn, Path(config.data))

        # Browsers reject the whole list if it contains a TURN URL without credentials.
        stun_servers = tuple(url for url in config.direct.ice_servers if not url.startswith(("turn:", "turns:")))
        self._signaling.config = structs.replace(config.direct, ice_servers=stun_servers)

    def tick(self, now_s: float) -> None:
        """Expire TURN allocations."""
        if self.turn is not None:
            self.turn.tick()

    def _configure_turn(self, config: Turn, data: Path) -> None:
        from relay.nat.ice.turn.server import TurnServer
        from relay.protocols.stun.turn_relays import RelayPortPool, is_own

        for host in config.addresses:
            if not is_own(host):
                raise ConfigError(
                    f"direct.turn.addresses: this machine has no address {host}; behind a NAT, name the machine's own "
                    "here and the outside one as public_address"
                )

        allocations_max = cap_at_half_fd_limit(config.allocations_max, "direct.turn.allocations_max")
        config = structs.replace(config, allocations_max=allocations_max)
        secret = str(config.secret).encode() or self._load_node_keys(data).find
        if self.turn is not None:
            self.turn.reconfigure(config, secret)
            return

        self._port_pool = RelayPortPool(self._node.reactor, self.demuxes.port_numbers)
        self._port_pool.start()
        on_quota = partial(_log_quota, LogThrottle(self._node.reactor))
        revocations = self._node[AuthService].revocations
        self.turn = TurnServer(
            config, secret, self._port_pool, self._node.reactor.seconds, time.time, on_quota, revocations.check
        )

    def _load_node_keys(self, data: Path) -> NodeKeys:
        if self._node_keys is None:
            # The key derives from the node's identity, so it is the same in all workers and after a restart.
            own_key = hmac.digest(load_identity(data), b"turn credentials", "sha256")
            self._node_keys = NodeKeys(own_key, self._node.collaborators().peer_requests)
        return self._node_keys

    def _stop_turn(self) -> None:
        if self.turn is not None and self._port_pool is not None:
            self.turn.stop()
            self._port_pool.stop()
        self.turn = self._port_pool = None

    def _issue_credentials(self, session: Session) -> Credentials:
        """Return credentials for each TURN server, which expire no later than the session's own."""
        config = self._signaling.config
        realm = session.realm.name
        address = "" if session.peer is None else session.peer.address
        user = session.user or f"@{address}"  # Anonymous sessions from one address share a quota.
        expires_at = session.identity.expires_at
        lifetime_s = math.inf if expires_at is None else max(0.0, expires_at - session.hub.unix_time())

        servers = []
        if self.turn is not None and config.turn is not None:
            identity = session.identity
            login = TurnClaims(
                realm, identity.token_id, identity.owner, identity.issued_at, authenticated_at=identity.authenticated_at
            )
            username, password = self.turn.credentials(realm, user, lifetime_s, login)
            urls = turn_urls(config, self._node.process.node_listeners(self._node.config))
            servers.append(Credentials(urls, username, password, min(config.turn.credentials_s, lifetime_s)))
        servers += [_external_credentials(server, realm, user, lifetime_s) for server in config.turn_servers]
        if not servers:
            raise Unsupported(
                "this node has no TURN server: its configuration needs direct.turn or direct.turn_servers"
            )
        return structs.replace(servers[0], others=tuple(servers[1:]))

    def _servers(self) -> tuple[tuple[str, ...], bool]:
        """Return the node's STUN URLs, and whether it offers TURN."""
        config = self._signaling.config
        listeners = self._node.process.node_listeners(self._node.config)
        return stun_urls(config, listeners), self.turn is not None or bool(config.turn_servers)


class DirectCollector(Collector):
    """Collects the metrics of direct calls, NAT traversal attempts and TURN traffic."""

    def __init__(
        self, signaling: SignalingService, stats: StrategyStats, turn: Callable[[], TurnServer | None]
    ) -> None:
        self._signaling = signaling
        self._turn = turn
        self._stats = stats

    def collect(self) -> Iterator[Metric]:
        yield GaugeMetricFamily(
            "relay_direct_calls", "Ringing or established calls between clients.", len(self._signaling)
        )
        attempts = CounterMetricFamily(
            "relay_direct_attempts",
            "Direct path attempts reported by callers, by NAT type.",
            labels=["caller", "callee", "method", "result"],
        )
        for key, attempt_count in self._stats.attempts.items():
            attempts.add_metric([*key, "opened"], self._stats.successes[key])
            attempts.add_metric([*key, "missed"], attempt_count - self._stats.successes[key])
        yield attempts

        turn = self._turn()
        if turn is None:
            return
        traffic = turn.traffic
        yield GaugeMetricFamily("relay_turn_allocations", "Relayed ports in use.", len(traffic.allocations_by_address))
        yield CounterMetricFamily("relay_turn_packets", "Datagrams relayed, in both directions.", traffic.packets)
        yield CounterMetricFamily("relay_turn_bytes", "Bytes relayed, excluding headers.", traffic.bytes)
        dropped = CounterMetricFamily("relay_turn_dropped", "Datagrams not relayed.", labels=["reason"])
        dropped.add_metric(["quota"], turn.accounts.over_quota)
        dropped.add_metric(["no_way"], traffic.dropped)
        refused = CounterMetricFamily("relay_turn_refused", "Requests rejected, by error code.", labels=["code"])
        for code, count in turn.refused.items():
            refused.add_metric([str(code)], count)
        yield from (dropped, refused)


def _external_credentials(server: ExternalTurnServer, realm: str, user: str, lifetime_s: float) -> Credentials:
    lifetime_s = min(server.credentials_s, lifetime_s)
    if not server.secret:
        return Credentials(server.urls, server.username, str(server.password), lifetime_s)
    username, password = accounts.credentials(str(server.secret).encode(), realm, user, time.time() + lifetime_s)
    return Credentials(server.urls, username, password, lifetime_s)


def _log_quota(throttle: LogThrottle, username: str) -> None:
    if throttle.allows("quota"):
        log.warn(
            "refused a TURN allocation for {username!r}: direct.turn.allocations_per_user_max or "
            "allocations_per_realm_max is reached",
            username=username,
        )
