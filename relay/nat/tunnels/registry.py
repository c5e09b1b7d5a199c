"""Tracks open tunnels, and enforces permissions, quotas and name ownership.

A name or HTTP host belongs to one user for as long as one of that user's tunnels uses it. If another client of the same
user requests the name, the new client takes the name over. If the tunnels request load balancing (``balance``), the two
clients share the name instead. In both cases, open streams continue while their own client is connected.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

import msgspec

from relay import errors
from relay.config.tunnels import Tunnels
from relay.core.authorization import allows_anything, authorize, session_may
from relay.nat.tunnels.default_names import tunnel_name
from relay.nat.tunnels.endpoints import AnyTunnel, Ingress, Tunnel, TunnelEndpoint
from relay.nat.tunnels.metered_stream import MeteredStream
from relay.nat.tunnels.mux_session import ServerMuxSession
from relay.nat.tunnels.ownership import SETTINGS_DIFFER, shared_settings
from relay.nat.tunnels.quotas import Account, Accounts
from relay.nat.tunnels.remote_sessions import CarrierSession, RemoteSession
from relay.nat.tunnels.tickets import create_ticket
from relay.util.node_ids import NodeId
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.pinned_errors import TUNNEL_TAKEN_OVER
from relay.wire.tunnels.messages import PREFIX, FlowWindows, Lease, TunnelClosedNotice, TunnelGrant, TunnelRequest
from relay.wire.tunnels.resumable_pipe import Soon

if TYPE_CHECKING:
    from relay.core.identity import Identity
    from relay.core.sessions.session import Session
    from relay.interfaces import INode
    from relay.util.timer_wheel import TimerWheel

REPLACED_AWAY_S: Final = 3.0
"""How long streams wait for a disconnected client that another has replaced. It is enough for a quick reconnect."""

MakeIngress = Callable[[TunnelEndpoint, Iterable[int] | int], Ingress]
"""Creates an ingress: the port or proxy route at which external clients reach a tunnel. Raises ``RelayError``.

An ingress that needs a port listens on the first of the given ports that is free. Given a single number, which
another node has chosen, it takes that port and does not listen yet.
"""


class TunnelRegistry:
    """Manages a node's tunnels and their multiplexed connections (carriers).

    It is registered as a plugin so that it is notified when a session ends. ``stopping()`` returns whether the node is
    draining, ``process`` is the number by which other processes address this one, and ``on_change()`` is called when
    a tunnel opens, closes or changes its availability. ``has_migrated(session)`` returns whether a session has moved to
    another process. ``check_not_revoked`` raises ``Unauthenticated`` for a revoked login.
    """

    name = "tunnels"

    def __init__(
        self,
        config: Tunnels,
        node: INode,
        wheel: TimerWheel,
        call_soon: Soon,
        make_ingress: MakeIngress,
        random_bytes: Callable[[int], bytes],
        stopping: Callable[[], bool],
        process: NodeId = 0,
        on_change: Callable[[], None] = lambda: None,
        has_migrated: Callable[[Session], bool] = lambda session: False,
        check_not_revoked: Callable[[Identity], None] = lambda identity: None,
    ) -> None:
        self.accounts = Accounts(config)
        self.endpoints: dict[str, TunnelEndpoint] = {}
        self.mux_sessions: dict[str, ServerMuxSession] = {}
        self._node = node
        self._wheel = wheel
        self._call_soon = call_soon
        self._make_ingress = make_ingress
        self._random_bytes = random_bytes
        self.is_stopping = stopping
        self._process = process
        self._has_migrated = has_migrated
        self._on_change = on_change
        self._by_session: dict[CarrierSession, ServerMuxSession] = {}
        self._check_not_revoked = check_not_revoked
        self._draining_logins: dict[ServerMuxSession, Identity] = {}
        """The last login of each carrier whose streams may finish without a session."""

    def check_may_lease(self, session: CarrierSession) -> None:
        """Raise ``Denied`` or ``Unavailable`` if the session cannot have a carrier."""
        if not isinstance(session, RemoteSession) and not allows_anything(session.identity.permissions, "expose"):
            raise errors.Denied("no permission `expose`")
        if self.is_stopping():
            raise errors.Unavailable("the node is draining and accepts no new tunnels")

    def lease(self, session: CarrierSession, ticket: str) -> Lease:
        """Resume the user's carrier that ``ticket`` identifies, or create a new one. Raises ``RelayError``."""
        self.check_may_lease(session)
        mux_session = self.mux_sessions.get(ticket)
        if mux_session is not None:
            realm, _ = mux_session.owner
            if realm != session.identity.realm or mux_session.identity.user != session.user:
                mux_session = None
        previous = self._by_session.get(session)
        if previous is not None and previous is not mux_session:
            previous.close("the session has asked for another carrier")

        if mux_session is None:
            self._check_quota(session)
            config = self.accounts.config
            windows = FlowWindows(config.streams_max, config.window_bytes_max, config.windows_bytes_max)
            lease = Lease(create_ticket(self._process, self._random_bytes), config.away_s, windows, websocket=True)
            mux_session = self.mux_sessions[lease.ticket] = ServerMuxSession(
                lease, session, self._wheel.clock.seconds, self._call_soon, self._mux_session_ended
            )

        if mux_session.session is not None:
            self._by_session.pop(mux_session.session, None)
        mux_session.session = session
        self._by_session[session] = mux_session
        self._recheck_permissions(mux_session, session)
        return msgspec.structs.replace(mux_session.lease, tunnels=tuple(mux_session.tunnels))

    def find_by_ticket(self, ticket: bytes) -> ServerMuxSession | None:
        """Return the carrier that ``ticket`` identifies, or None if there is no such carrier or no session owns it."""
        mux_session = self.mux_sessions.get(ticket.decode("latin-1"))
        return mux_session if mux_session is not None and mux_session.session is not None else None

    def mux_session_of(self, session: CarrierSession) -> ServerMuxSession:
        """Return the session's carrier. Raises ``NotFound``."""
        mux_session = self._by_session.get(session)
        if mux_session is None:
            raise errors.NotFound(f"this session has no carrier: call {PREFIX}.carrier first", temporary=True)
        return mux_session

    def open_authorized(self, session: CarrierSession, number: int, request: TunnelRequest) -> TunnelGrant:
        """Open tunnel ``number`` on the session's carrier, with a result of ``authorize_request``.

        Raises ``RelayError``. Repeating the request for a tunnel that is already open is not an error.
        """
        mux_session = self.mux_session_of(session)
        tunnel = mux_session.tunnels.get(number)
        if tunnel is None:
            account = self.accounts.account_for(session.identity, self._wheel.clock.seconds())
            endpoint = self._endpoint_for(mux_session, account, request)
            replaced = list(endpoint.tunnels) if request.balance == "alone" else []
            tunnel = mux_session.tunnels[number] = Tunnel(endpoint, mux_session, number, request, account, self._wheel)
            account.tunnels += 1
            endpoint.tunnels.append(tunnel)
            for old_tunnel in replaced:
                self.close(old_tunnel, TUNNEL_TAKEN_OVER)
            endpoint.local_tunnels_changed()
        elif tunnel.request.hashed_password != request.hashed_password:
            raise errors.Conflict(f"tunnel {number} is already open, and its password cannot change; close it first")

        ingress = tunnel.endpoint.ingress
        return TunnelGrant(tunnel.request.name, ingress.url, ingress.port, ingress.secret_for(tunnel))

    def subdomain(self, session: Session, host: str) -> str:
        """Return the name for which the session needs the ``expose`` permission in order to use ``host``.

        That name is the part of ``host`` that precedes the tunnel domain.

        Return "" if the quotas decide who may use the host instead. A quota is the configured limits for a set of
        users. The quotas decide if one of them lists the host, or if the host is outside the tunnel domain.
        """
        quota = self.accounts.account_for(session.identity, self._wheel.clock.seconds()).quota
        subdomain = host.removesuffix(f".{self.accounts.config.domain}")
        return subdomain if subdomain != host and self.accounts.allows_host(quota, host) is None else ""

    def close(self, tunnel: Tunnel, reason: str = "") -> None:
        """Close a tunnel to new connections. If ``reason`` is given, notify its client."""
        endpoint = tunnel.endpoint
        session = tunnel.mux_session.session
        del tunnel.mux_session.tunnels[tunnel.number]
        tunnel.account.tunnels -= 1
        endpoint.tunnels.remove(tunnel)
        self.update_or_remove(endpoint)
        self._on_change()

        if reason and session is not None:
            self.push(session, f"{PREFIX}.closed", msgspec.json.encode(TunnelClosedNotice(tunnel.number, reason)))

    def withdraw(self, session: CarrierSession, number: int, reason: str = "") -> None:
        """Close one of the session's tunnels, if it is open. Raises ``NotFound`` if the session has no carrier."""
        tunnel = self.mux_session_of(session).tunnels.get(number)
        if tunnel is not None:
            self.close(tunnel, reason)

    def set_health(self, session: CarrierSession, number: int, is_healthy: bool) -> None:
        """Record whether a tunnel's service responds. Raises ``NotFound`` if the session has no carrier."""
        tunnel = self.mux_session_of(session).tunnels.get(number)
        if tunnel is not None and tunnel.healthy != is_healthy:
            tunnel.healthy = is_healthy
            tunnel.endpoint.local_tunnels_changed()

    def add_endpoint(
        self, request: TunnelRequest, owner: tuple[str, str], ports: Iterable[int] | int
    ) -> TunnelEndpoint:
        """Create an endpoint without tunnels. ``MakeIngress`` explains ``ports``. Raises ``RelayError``."""
        endpoint = TunnelEndpoint(request, owner, lambda endpoint: self._make_ingress(endpoint, ports), self._on_change)
        self.endpoints[request.name] = endpoint
        return endpoint

    def update_or_remove(self, endpoint: TunnelEndpoint) -> None:
        """Apply a change in an endpoint's tunnels to its ingress, or remove the endpoint if it has none left."""
        if endpoint.all_tunnels():
            endpoint.ingress.changed()
        else:
            del self.endpoints[endpoint.request.name]
            endpoint.close()

    def has_left(self, session: CarrierSession) -> bool:
        """Return whether a session has ended or migrated.

        A migrated session still forwards notices for a while, which would close the tunnels that its client reopens.
        """
        return session.ended or (not isinstance(session, RemoteSession) and self._has_migrated(session))

    def push(self, session: CarrierSession, name: str, body: bytes) -> None:
        """Send a notice in JSON to a tunnel client, unless its session has ended."""
        if isinstance(session, RemoteSession):
            session.push(name, body)
        elif not self.has_left(session):
            self._node.push_session(session, Message(kinds.PUSH, name, body, kinds.JSON))

    async def call(self, session: CarrierSession, name: str, body: bytes) -> None:
        """Call a tunnel client with a JSON body. Raises ``RelayError``."""
        if isinstance(session, RemoteSession):
            await session.call(name, body)
        else:
            await self._node.pull_session(session, Message(kinds.PULL, name, body, kinds.JSON), None)

    def sweep(self, unix_s: float) -> None:
        """Enforce timeouts and recheck permissions. Call this every second."""
        self.accounts.tick(unix_s)
        self._close_revoked_carriers()
        for mux_session in list(self.mux_sessions.values()):
            session = mux_session.session
            if session is not None and self.has_left(session):
                self.session_ended(session, "")
            elif session is not None and session.identity is not mux_session.identity:
                self._recheck_permissions(mux_session, session)
            if mux_session.session is None and not mux_session.tunnels and not mux_session.mux.streams:
                mux_session.close("its session has ended")
            mux_session.tick()
            if not mux_session.attached and self._wheel.clock.seconds() - mux_session.lost_at > REPLACED_AWAY_S:
                self._end_replaced_streams(mux_session)

    def _close_revoked_carriers(self) -> None:
        """Apply revocations to draining carriers, which have no session that a revocation could end."""
        for mux_session, identity in list(self._draining_logins.items()):
            if mux_session.session is not None:  # The drain was cancelled, and the client has returned.
                del self._draining_logins[mux_session]
                continue
            try:
                self._check_not_revoked(identity)
            except errors.Unauthenticated:
                mux_session.close("its login was revoked")

    def _end_replaced_streams(self, mux_session: ServerMuxSession) -> None:
        for stream in list(mux_session.mux.streams.values()):
            if isinstance(stream.sink, MeteredStream):
                stream.sink.end_if_replaced(self._has_connected_client)

    def _has_connected_client(self, name: str) -> bool:
        endpoint = self.endpoints.get(name)
        return endpoint is not None and any(tunnel.is_attached for tunnel in endpoint.all_tunnels())

    def session_ended(self, session: CarrierSession, text: str) -> None:
        """Disconnect the carrier of a session that has ended. This is a plugin hook.

        If the node is draining, the carrier's tunnels are closed instead, and its open streams are allowed to finish.
        """
        mux_session = self._by_session.pop(session, None)
        if mux_session is None:
            return
        mux_session.session = None
        if self.is_stopping():
            self._draining_logins[mux_session] = session.identity
            for tunnel in list(mux_session.tunnels.values()):
                self.close(tunnel)
        else:
            mux_session.cut()

    def _check_quota(self, session: CarrierSession) -> None:
        """Raise ``LimitExceeded`` if the node or the user has too many carriers."""
        if len(self.mux_sessions) >= self.accounts.config.clients_max:
            text = f"the node has {len(self.mux_sessions)} clients with tunnels, its limit (tunnels.clients_max)"
            raise errors.LimitExceeded(text, temporary=True)

        now = self._wheel.clock.seconds()
        account = self.accounts.account_for(session.identity, now)
        same_user = (
            mux_session.identity
            for mux_session in self.mux_sessions.values()
            if mux_session.identity.user == session.user
        )
        if (
            sum(self.accounts.account_for(identity, now) is account for identity in same_user)
            >= account.quota.clients_max
        ):
            text = f"at most {account.quota.clients_max} clients with tunnels (clients_max of the quota)"
            raise errors.LimitExceeded(text, temporary=True)

    def _mux_session_ended(self, mux_session: ServerMuxSession) -> None:
        del self.mux_sessions[mux_session.lease.ticket]
        self._draining_logins.pop(mux_session, None)
        if mux_session.session is not None:
            del self._by_session[mux_session.session]
        for tunnel in list(mux_session.tunnels.values()):
            self.close(tunnel)

    def _recheck_permissions(self, mux_session: ServerMuxSession, session: CarrierSession) -> None:
        """Close whatever the session is no longer allowed to use, because its user or permissions have changed."""
        if session.user != mux_session.identity.user:
            mux_session.close("the session now belongs to another user")
            return
        mux_session.identity = session.identity
        if isinstance(session, RemoteSession):
            return  # Its own process checks the permissions.
        for tunnel in list(mux_session.tunnels.values()):
            reason = self.missing_permission(session, tunnel.request)
            if reason:
                self.close(tunnel, reason)

    def missing_permission(self, session: Session, request: TunnelRequest) -> str:
        """Return the reason why the session may no longer have a tunnel, or "" if it may."""
        for name in filter(None, (request.name, self.subdomain(session, request.host))):
            if not session_may(session, "expose", "tunnel", name):
                return f"no permission `expose` for {name} any more"
        return ""

    def authorize_request(self, session: Session, request: TunnelRequest) -> TunnelRequest:
        """Authorize a request and return it with its name and host filled in. Raises ``Denied`` or ``BadBody``."""
        account = self.accounts.account_for(session.identity, self._wheel.clock.seconds())
        domain = self.accounts.config.domain
        name = tunnel_name(session, request, self._random_bytes)
        authorize(session, "expose", "tunnel", name)
        for network in (*request.allow, *request.deny):
            try:
                ipaddress.ip_network(network, strict=False)
            except ValueError:
                raise errors.BadBody(f"expected a network such as 10.0.0.0/8, got {network!r}") from None
        if request.kind == "http":
            has_wrong_fields = bool(request.port)
        else:
            has_wrong_fields = bool(request.host or request.path)
        if has_wrong_fields:
            raise errors.BadBody("a port is for tcp and udp, a host and a path are for http")
        if request.hashed_password and request.kind != "http":
            raise errors.BadBody("only http tunnels can require a password")
        if request.kind != "http":
            return msgspec.structs.replace(request, name=name)

        host = request.host or f"{name}.{domain}"
        subdomain = self.subdomain(session, host)
        may_expose_subdomain = bool(subdomain) and session_may(session, "expose", "tunnel", subdomain)
        if not (may_expose_subdomain or self.accounts.allows_host(account.quota, host)):
            raise errors.Denied(f"the host {host} is not among this user's (hosts of its quota, permission `expose`)")
        return msgspec.structs.replace(request, name=name, host=host, path=request.path.rstrip("/"))

    def _endpoint_for(self, mux_session: ServerMuxSession, account: Account, request: TunnelRequest) -> TunnelEndpoint:
        """Find or create the endpoint for a request. Raises ``RelayError``."""
        endpoint = self.endpoints.get(request.name)
        self._check_ownership(request, mux_session.owner)

        is_compatible = (
            endpoint is not None
            and shared_settings(endpoint.request) == shared_settings(request)
            and request.port in (0, endpoint.ingress.port)
        )
        # Existing tunnels are replaced by an "alone" request, or by an incompatible one if all are disconnected.
        replaced = [] if endpoint is None else endpoint.all_tunnels()
        if request.balance != "alone" and (is_compatible or any(tunnel.is_attached for tunnel in replaced)):
            if not is_compatible:
                raise errors.Conflict(SETTINGS_DIFFER.format(request.name))
            replaced = []
        if self._count_tunnels(account, excluded=replaced) >= account.quota.tunnels_max:
            raise errors.LimitExceeded(f"at most {account.quota.tunnels_max} tunnels (tunnels_max of the quota)")
        if endpoint is not None and is_compatible:
            return endpoint

        ports = [port for port in self.accounts.allowed_ports(account.quota) if request.port in (0, port)]
        if request.kind != "http" and not ports:
            raise errors.Denied(f"port {request.port} is not among this user's (ports of its quota)")
        if endpoint is not None:
            # The new tunnel may need the same port, which is not free until the next reactor iteration.
            for tunnel in list(endpoint.tunnels):
                self.close(tunnel, TUNNEL_TAKEN_OVER)
            for remote_tunnel in endpoint.remote_tunnels:
                remote_tunnel.evict(TUNNEL_TAKEN_OVER)
            raise errors.Unavailable(f"the former tunnel {request.name} is being closed; try again", temporary=True)

        # Start at a random port. The lowest free one may still get traffic meant for its previous user.
        start = int.from_bytes(self._random_bytes(4)) % (len(ports) or 1)
        ports = ports[start:] + ports[:start]
        return self.add_endpoint(request, mux_session.owner, ports)

    def _count_tunnels(self, account: Account, excluded: list[AnyTunnel]) -> int:
        """Count an account's tunnels on all nodes."""
        keys = []
        for endpoint in self.endpoints.values():
            keys += [tunnel.account.key for tunnel in endpoint.tunnels if tunnel not in excluded]
            keys += [tunnel.description.account for tunnel in endpoint.remote_tunnels if tunnel not in excluded]
        return keys.count(account.key)

    def _check_ownership(self, request: TunnelRequest, owner: tuple[str, str]) -> None:
        """Raise ``Conflict`` if the requested name or host belongs to another user."""
        endpoint = self.endpoints.get(request.name)
        if endpoint is not None and endpoint.owner != owner:
            raise errors.Conflict(f"the name {request.name} belongs to another user's tunnel; choose another")
        foreign_hosts = (other.request.host for other in self.endpoints.values() if other.owner != owner)
        if request.host and request.host in foreign_hosts:
            raise errors.Conflict(f"the host {request.host} belongs to another user's tunnel; choose another")
