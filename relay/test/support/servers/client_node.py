"""Runs a node's core and real listeners in the test process, for clients that use real sockets."""

from __future__ import annotations

import os
import random
import time
from typing import Any

import attrs
import msgspec
from twisted.internet.defer import Deferred

from relay.admin.metrics import MetricsEndpoint
from relay.admin.site import build_site
from relay.bench.certificates import make_certificate
from relay.config import Config, Listener, Secure, Tls
from relay.config.auth import EVERYTHING, Permit
from relay.config.kcp import Kcp
from relay.config.queues import QueueRule
from relay.config.store import Store
from relay.core.auth.grant import Decoy
from relay.core.hub import Hub
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.core.router import Router
from relay.core.sessions.admission import ConnectionAdmission
from relay.core.sessions.manager import SessionManager
from relay.core.sessions.send_buffer import Flusher
from relay.core.stores import Stores, local_histories
from relay.errors import Unauthenticated
from relay.hooks import Hooks
from relay.interfaces import IPeer
from relay.protocols.listener import ListenerService
from relay.store.memory.store import MemoryStore
from relay.test.support.faults.blackhole_proxy import SwallowingProxy
from relay.wire import kinds
from relay.wire.handshake import Hello
from relay.wire.secure import fingerprint, public_identity

QUEUES = (
    QueueRule(pattern="quick.**", backoff_s_min=0.0, backoff_s_max=0.0, deliveries_max=2, dead_letter="dead.letters"),
    QueueRule(pattern="patient.**", backoff_s_min=0.0, backoff_s_max=0.0, deliveries_max=1000),
)
"""Queue rules for the scenarios. Failed or expired deliveries are retried immediately, and ``quick.**`` dead-letters a
message after two attempts.
"""
IDENTITY = bytes(range(32))
"""The node's private key for the secure channel."""


class ClientNode:
    """An in-process node that listens on free loopback ports.

    Attributes:
        token: The token that the user "tokened" must present.
        permit: The permissions of the user "limited".
    """

    def __init__(self, reactor: Any, folder: str, **config: Any) -> None:
        self.reactor = reactor
        self.folder = folder
        self.config = Config(**{"queues": QUEUES, **config})
        self.token = "good"
        self.permit = Permit(publish=("open.**",), subscribe=("open.**",), call=("open.**",))
        self.flusher = Flusher(lambda function: reactor.callLater(0, function), reactor.seconds)
        store = MemoryStore(self.config.store, lambda: int(time.time() * 1000), os.urandom)
        stores = Stores(histories=local_histories(lambda: store.history, lambda: store.history, "i1", "n1"))
        self.hub = Hub(self.config, reactor, self.flusher, Hooks(reactor), time.time, stores=stores)
        self.router = Router(self.hub, random.random)
        self.histories = self.router.histories
        self.sessions = SessionManager(self.hub, self.router, "n1", "s", os.urandom)
        self.gate = ConnectionAdmission(self.hub, self.router, self.sessions, self._identify)
        store = MemoryStore(Store(), lambda: int(time.time() * 1000), os.urandom)
        self.queue_store = store.queues
        self.services: dict[str, ListenerService] = {}

    def _identify(self, hello: Hello, peer: IPeer) -> Identity:
        if isinstance(hello, Decoy) or (hello.user == "tokened" and hello.token != self.token):
            raise Unauthenticated("the token is not good")
        permit = self.permit if hello.user == "limited" else msgspec.structs.replace(EVERYTHING, bind=("{user}",))
        return Identity(hello.user, hello.realm or "default", permissions_for(permit, hello.user), "test")

    async def start(self, tls: bool = False) -> None:
        """Start the listeners, including those that need a certificate if ``tls`` is set."""
        local = "tcp:0:interface=127.0.0.1"
        listeners = [
            Listener(name="tcp", address=local, protocols=("relay", "http", "websocket")),
            Listener(name="unix", address=f"unix:{self.folder}/relay.sock", protocols=("relay",)),
        ]
        listeners.append(Listener(name="secure", address=local, protocols=("relay",), secure=Secure()))
        datagrams = "udp:127.0.0.1:0"
        listeners += [
            Listener(name="udp", address=datagrams, transport="udp"),
            Listener(name="udps", address=datagrams, transport="udp", secure=Secure()),
            Listener(name="kcp", address=datagrams, transport="kcp", kcp=Kcp(key="secret")),
        ]
        if tls:
            self.certificate, key = make_certificate(self.folder)
            secure = Tls(certificate=self.certificate, key=key)
            listeners.append(Listener(name="quic", address=datagrams, transport="quic", tls=secure))
            listeners.append(Listener(name="tls", address=local, protocols=("relay", "websocket"), tls=secure))
        pages = build_site((), MetricsEndpoint(self.gate).serve, self._fine, self._fine)
        self.hub.start()
        self.router.queues.open(self.queue_store)
        for listener in listeners:
            service = self.services[listener.name] = ListenerService(
                listener,
                self.reactor,
                self.gate,
                self.flusher,
                self.hub.wheel,
                self.config.limits,
                self.config.timing,
                self.config.slow,
                pages,
            )
            service.listener_context.identity = IDENTITY if listener.secure is not None else b""
            await service.listen()
        self.gate.set_listeners(tuple(listeners))
        self.proxy = SwallowingProxy(self.reactor, self.services["tcp"].port())
        await self.proxy.start()

    def _fine(self, exclude: object = ()) -> tuple[int, object]:
        return 200, {"status": "ok"}

    def url(self, scheme: str, form: str = "binary") -> str:
        """Return the URL for a transport. The scheme ``proxied`` means TCP through the proxy."""
        if scheme == "proxied":
            return f"tcp://127.0.0.1:{self.proxy.port}?form={form}"
        if scheme == "unix":
            return f"unix:{self.folder}/relay.sock?form={form}"
        if scheme in ("secure", "udp", "udps"):
            key = "" if scheme == "udp" else f"&key={fingerprint(public_identity(IDENTITY))}"
            outer = "tcp" if scheme == "secure" else "udp"
            return f"{outer}://127.0.0.1:{self.services[scheme].port()}?form={form}{key}"
        if scheme == "kcp":
            return f"kcp://127.0.0.1:{self.services['kcp'].port()}?form={form}&key=secret"
        if scheme == "quic":
            return f"quic://127.0.0.1:{self.services['quic'].port()}?form={form}"
        port = self.services["tls" if scheme in ("tls", "wss") else "tcp"].port()
        path = "/ws" if scheme in ("ws", "wss") else ""
        return f"{scheme}://127.0.0.1:{port}{path}?form={form}"

    async def stop(self) -> None:
        """Close all listeners and connections."""
        await self.proxy.stop()
        for service in self.services.values():
            await service.stop_accepting()
        for connection in list(self.gate.connections):
            connection.close(kinds.NORMAL)
        while self.gate.connections:
            await self.turn()
        self.hub.wheel.stop()

    def turn(self) -> Deferred[None]:
        """Return a Deferred that fires after 5 ms."""
        later: Deferred[None] = Deferred()
        self.reactor.callLater(0.005, later.callback, None)
        return later

    # --- fault injection ------------------------------------------------------------------------------------------

    def listen_at(self, port: int) -> Deferred[None]:
        """Start another listener on ``port``."""
        listener = Listener(name="late", address=f"tcp:{port}:interface=127.0.0.1")
        service = self.services["late"] = ListenerService(
            listener,
            self.reactor,
            self.gate,
            self.flusher,
            self.hub.wheel,
            self.config.limits,
            self.config.timing,
            self.config.slow,
            build_site((), MetricsEndpoint(self.gate).serve, self._fine, self._fine),
        )
        return service.listen()

    def break_connections(self, user: str | None = None) -> None:
        """Abort one user's connections, or all of them, as a network failure would."""
        for connection in list(self.gate.connections):
            peer: Any = connection.peer
            if user is None or (connection.session is not None and connection.session.user == user):
                peer._io.abortConnection()

    def swallow(self) -> None:
        """Make the proxy discard all data from now on."""
        self.proxy.swallow()

    def break_off(self) -> int:
        """Reset the proxied connections, and return the number of bytes that were discarded."""
        self.proxy.break_off()
        return self.proxy.swallowed_bytes

    def forget_sessions(self) -> None:
        """End every session and abort every connection, so that nothing can be resumed."""
        for session in list(self.hub.sessions.values()):
            self.sessions.end(session, "test")
        self.break_connections()

    def end_session(self, user: str) -> None:
        """End a user's sessions and abort their connections, so that they cannot resume."""
        for session in list(self.hub.realms["default"].users[user]):
            self.sessions.end(session, "test")
        self.break_connections(user)
        for connection in list(self.gate.connections):
            if connection.session is None:
                peer: Any = connection.peer
                peer._io.abortConnection()

    def lose(self, watcher: str, user: str) -> None:
        """End the session of ``watcher``, who reconnects, and meanwhile kick ``user`` so that the watcher misses it."""
        self.end_session(watcher)
        for session in list(self.hub.realms["default"].users[user]):
            self.sessions.close(session, kinds.KICKED)

    def limit_permissions(self, user: str) -> None:
        """Give a user's sessions the permissions of the user ``limited``."""
        for session in list(self.hub.realms["default"].users[user]):
            permissions = permissions_for(self.permit, user)
            self.sessions.replace_identity(session, attrs.evolve(session.identity, permissions=permissions))

    def count_viewed_patterns(self) -> int:
        """Return the number of patterns of which any client has a view."""
        return self.router.channels.views.feeds.count_viewed()

    def goodbye(self, reason: int) -> None:
        """Close every connection with a goodbye frame."""
        for connection in list(self.gate.connections):
            connection.close(reason, "test")
