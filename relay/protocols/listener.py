"""The service for one listener: it opens the socket, accepts connections and applies configuration changes.

The address is a Twisted endpoint string (``tcp:``, ``tcp6:``, ``unix:`` or ``systemd:``), ``unixpacket:PATH``, or
``udp:HOST:PORT`` for datagram transports. If the string has no ``backlog``, a default is added. The ``mode`` of a Unix
socket defaults to 660. With ``reuse_port``, the socket is created here and adopted by the reactor, because SO_REUSEPORT
must be set before binding.

A Unix socket file that a killed node left behind is removed. If another process is still listening on the file, the
address is reported as in use.

A UDP, KCP or QUIC session cannot move to a new socket. If a reload has to reopen such a listener, the old socket stays
open until its sessions end and accepts no new clients, so the new one cannot have the same port.
"""

from __future__ import annotations

import errno
import os
import socket
import stat
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from twisted.application.service import Service
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import Deferred, maybeDeferred, succeed
from twisted.internet.endpoints import AdoptedStreamServerEndpoint, serverFromString
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IListeningPort, IStreamServerEndpoint
from twisted.logger import Logger
from twisted.protocols.tls import TLSMemoryBIOFactory
from twisted.python.failure import Failure

from relay.config import Limits, Listener, Slow, Timing
from relay.config.listener import EXTERNAL
from relay.core.sessions.send_buffer import Flusher
from relay.dialects.registry import GRPC
from relay.errors import ConfigError
from relay.http.site import RouteFinder
from relay.interfaces import IAdmission
from relay.protocols.datagram.demux import DatagramDemuxRegistry
from relay.protocols.datagram.endpoint import DatagramEndpoint
from relay.protocols.datagram.port import DatagramPort
from relay.protocols.detection import ProtocolDetectorFactory
from relay.protocols.http.server import HttpServer
from relay.protocols.listener_context import ListenerContext
from relay.protocols.systemd import SystemdEndpoint, leave_socket_intact
from relay.protocols.tls import TlsContexts, context_of
from relay.protocols.websocket import WebSocketAcceptor
from relay.util.addresses import AddressCounter
from relay.util.fork_descriptors import mark_port
from relay.util.reactor_interface import IReactor
from relay.util.timer_wheel import TimerWheel

if TYPE_CHECKING:
    from relay.nat.ice.turn.server import TurnServer
    from relay.protocols.grpc import GrpcMethods

log = Logger()

SOCKET_MODE: Final = "660"
UNIX_KINDS: Final = ("unix", "unixpacket")
KEPT_KINDS: Final = ("tcp", "tcp6", "udp", *UNIX_KINDS)
"""The addresses whose socket a restart keeps. systemd keeps its own, and other endpoints may add layers such as TLS."""
FIXED: Final = ("address", "transport", "backlog", "reuse_port", "proxy_protocol", "kcp", "udp", "quic")
"""The settings that cannot change while the socket is open."""


def endpoint_words(address: str) -> list[str]:
    """Split an endpoint string at unescaped colons, leaving the backslash escapes in place."""
    words = [""]
    is_escaped = False
    for character in address:
        if character == ":" and not is_escaped:
            words.append("")
        else:
            words[-1] += character
        is_escaped = character == "\\" and not is_escaped
    return words


def endpoint_with_defaults(listener: Listener) -> str:
    """Return the listener's endpoint string with relay's defaults in place of Twisted's."""
    words = endpoint_words(listener.address)
    names = {word.partition("=")[0] for word in words[1:] if "=" in word}
    options = {}
    if words[0] in ("tcp", "tcp6", *UNIX_KINDS):
        options["backlog"] = str(listener.backlog)
    if words[0] in UNIX_KINDS:
        # ``remove_stale`` replaces the lock file, and works however the previous node died.
        options |= {"mode": SOCKET_MODE, "lockfile": "0"}
    return ":".join([*words, *(f"{name}={value}" for name, value in options.items() if name not in names)])


def remove_stale(path: str) -> None:
    """Remove a Unix socket file that no process listens on. Raise ``ConfigError`` if ``path`` is not a socket."""
    try:
        mode = os.lstat(path).st_mode
    except OSError:
        return
    if not stat.S_ISSOCK(mode):
        raise ConfigError(f"{path} exists and is not a socket")
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(path)
        except ConnectionRefusedError:
            with suppress(OSError):
                os.unlink(path)
        except OSError:
            # The socket is in use, possibly with a full backlog, or its state is unknown. Binding will report it.
            return


def shared_socket(listener: Listener) -> socket.socket:
    """Create a listening TCP socket with SO_REUSEPORT. May raise ``ConfigError`` or ``OSError``."""
    words = endpoint_words(listener.address)
    options = dict(word.partition("=")[::2] for word in words[1:] if "=" in word)
    positional = [word for word in words[1:] if "=" not in word]
    if words[0] not in ("tcp", "tcp6") or len(positional) > 1:
        raise ConfigError(f"{listener.address}: reuse_port is for tcp and tcp6")
    try:
        port = int(positional[0] if positional else options.get("port", ""))
    except ValueError:
        raise ConfigError(f"{listener.address}: expected a port number") from None

    interface = options.get("interface", "").replace("\\", "")
    family = socket.AF_INET6 if words[0] == "tcp6" or ":" in interface else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        # Workers use this function too, and must accept the same address families as a single process.
        if family == socket.AF_INET6 and listener.reuse_port:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.bind((interface, port))
        sock.listen(int(options.get("backlog", listener.backlog)))
        sock.setblocking(False)
    except BaseException:
        sock.close()
        raise
    return sock


def _unix_address(listener: Listener) -> tuple[str, int, int]:
    """Return the path, mode and backlog of a listener's Unix socket."""
    words = endpoint_words(endpoint_with_defaults(listener))
    options = {}
    for word in words[1:]:
        name, _, value = word.partition("=")
        if value:
            options[name] = value.replace("\\", "")

    path = options.get("address") or words[1].replace("\\", "")
    return path, int(options["mode"], 8), int(options["backlog"])


def unix_socket(listener: Listener) -> socket.socket:
    """Create a listening Unix socket. May raise ``ConfigError`` or ``OSError``."""
    path, mode, backlog = _unix_address(listener)
    remove_stale(path)
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        sock.bind(path)
        os.chmod(path, mode)
        sock.listen(backlog)
        sock.setblocking(False)
    except BaseException:
        sock.close()
        raise
    return sock


def update_socket(listener: Listener, sock: socket.socket) -> None:
    """Apply the listener's backlog, which may have changed, to a socket that has stayed open through a restart."""
    if sock.type != socket.SOCK_DGRAM and "backlog=" not in listener.address:
        sock.listen(listener.backlog)


class ListenerService(Service):
    """Runs one listener.

    Args:
        site: Routes HTTP requests. It is required if the listener enables ``http``.
        addresses: The node's connection counts, which all listeners share.
        inherited: A function that returns an existing listening socket for the listener, or None to open a new one. The
            service does not close an existing socket.
        answers: A function that returns a Deferred for the table of gRPC methods.
        udp_endpoint: A function that returns the endpoint of another system's UDP transport, or None to use relay's.
        are_logins_backed_up: A function that returns whether TLS handshakes should slow down.
    """

    def __init__(
        self,
        listener: Listener,
        reactor: IReactor,
        gate: IAdmission,
        flusher: Flusher,
        wheel: TimerWheel,
        limits: Limits,
        timing: Timing,
        slow: Slow,
        site: RouteFinder | None = None,
        addresses: AddressCounter | None = None,
        inherited: Callable[[Listener], socket.socket | None] = lambda _: None,
        answers: Callable[[], Deferred[GrpcMethods]] | None = None,
        demuxes: DatagramDemuxRegistry | None = None,
        turn: Callable[[], TurnServer | None] = lambda: None,
        udp_endpoint: Callable[[Listener, socket.socket | None], IStreamServerEndpoint | None] = lambda *_: None,
        are_logins_backed_up: Callable[[], bool] = lambda: False,
    ) -> None:
        """Load the certificates without listening yet. May raise ``ConfigError``."""
        self.setName(listener.name or listener.address)  # type: ignore[no-untyped-call]  # Service has no types
        self._reactor = reactor
        self._inherited = inherited
        self._udp_endpoint = udp_endpoint
        self._port: IListeningPort | None = None
        self._listening: Deferred[None] | None = None
        self._adopted: socket.socket | None = None
        self._socket_file = ""
        """The file of an adopted Unix socket, which its port does not remove."""
        self.listener_context = ListenerContext(
            listener,
            gate,
            flusher,
            wheel,
            reactor,
            limits,
            timing,
            slow,
            addresses or AddressCounter(),
            demuxes=demuxes or DatagramDemuxRegistry(),
            turn=turn,
            are_logins_backed_up=are_logins_backed_up,
        )
        self.factory = ProtocolDetectorFactory(self.listener_context)
        # An application may open its port before the node has started.
        self.factory.accepting = listener.address != EXTERNAL

        self.contexts: TlsContexts | None = None
        if listener.tls is not None:
            if listener.transport == "quic":
                from relay.protocols.quic.endpoint import certificate_of

                self.contexts = TlsContexts(listener.tls, reactor, certificate_of)
            else:
                load = partial(context_of, protocols=listener.protocols)
                self.contexts = TlsContexts(listener.tls, reactor, load)
                self.listener_context.tls = TLSMemoryBIOFactory(self.contexts, False, self.factory, reactor)
        self.listener_context.allows_unencrypted = _allows_unencrypted(listener)

        if "websocket" in listener.protocols:
            self.listener_context.websockets = WebSocketAcceptor(self.listener_context)
        if "http" in listener.protocols:
            if site is None:
                raise ConfigError(f"listener {self.name}: nothing is configured to be served over http")
            self.listener_context.http = HttpServer(self.listener_context, site)
        if GRPC in listener.protocols and answers is not None:
            from relay.protocols.grpc import GrpcServer

            self.listener_context.grpc = GrpcServer(self.listener_context, answers)

    # --- for tap and tests ------------------------------------------------------------------------------------------

    def listen(self) -> Deferred[None]:
        """Open the socket and start accepting. Fail with a one-line ``ConfigError`` if that is not possible."""
        listener = self.listener_context.listener

        def listening(port: IListeningPort) -> None:
            self._port = port
            mark_port(port)
            if self.contexts is not None:
                self.contexts.start()
            log.info("listening on {address} ({name})", address=listener.address, name=self.name)

        def failed(failure: Failure) -> Failure:
            return Failure(_listen_error(listener, failure.value))

        listened = maybeDeferred(self._endpoint).addCallback(_listen_with, self.factory)
        if self._adopted is not None:
            self._adopted.close()  # The port has its own copy.
            self._adopted = None
        return listened.addCallbacks(listening, failed)

    def adopt_socket(self, sock: socket.socket) -> None:
        """Take over a socket that has stayed open through a restart. Call this before the service starts."""
        self._adopted = sock
        listener = self.listener_context.listener
        if endpoint_words(listener.address)[0] in UNIX_KINDS:
            self._socket_file, _, _ = _unix_address(listener)

    def keep_socket(self) -> socket.socket | None:
        """Return a duplicate of the socket, if it is open. From now on, closing the port leaves the socket usable."""
        port: Any = self._port
        if port is None:
            return None
        if isinstance(port, DatagramPort):
            return port.duplicate_socket()
        self._socket_file = ""
        leave_socket_intact(port)
        # Python assumes that an adopted socket blocks, and ``dup`` would make it so while the port still accepts.
        port.socket.setblocking(False)
        duplicate: socket.socket = port.socket.dup()
        return duplicate

    def pause_accepting(self) -> None:
        """Leave new stream connections waiting in the kernel. Those that have been accepted are still admitted."""
        port: Any = self._port
        if port is not None and hasattr(port, "stopReading"):
            port.stopReading()

    def stop_accepting(self) -> Deferred[None]:
        """Close the listening socket, leaving existing connections open. The result fires once the socket is closed."""
        self.factory.accepting = False
        if self.contexts is not None:
            self.contexts.stop()
        port = self._port
        self._port = None
        if port is None:
            return succeed(None)
        if self._socket_file:
            with suppress(OSError):  # ``remove_stale`` deals with a file that remains.
                os.unlink(self._socket_file)
            self._socket_file = ""
        return maybeDeferred(port.stopListening).addCallback(lambda _: None)

    def datagram_port(self) -> DatagramPort:
        """Create a ``DatagramPort`` for this listener without opening a socket. The caller supplies the socket."""
        endpoint = self._endpoint()
        if not isinstance(endpoint, DatagramEndpoint):
            raise ConfigError(f"listener {self.name}: its protocols can only be served on a port of the node's own")
        return endpoint.build_port(self.factory)

    def port(self) -> int:
        """Return the bound port number, or 0 for a Unix socket or if the listener is not open."""
        host = None if self._port is None else self._port.getHost()
        return int(host.port) if isinstance(host, IPv4Address | IPv6Address) else 0

    def can_stay_open(self, listener: Listener) -> bool:
        """Return whether the settings in ``listener`` can be applied without reopening the socket."""
        old = self.listener_context.listener
        if any(getattr(listener, name) != getattr(old, name) for name in FIXED):
            return False
        if (listener.secure is None) != (old.secure is None):
            return False
        if (listener.tls is None) != (old.tls is None) or listener.protocols != old.protocols:
            return False
        route_settings = ("page", "demo", "console", "openapi", "metrics", "metrics_networks", "api", "events", "files")
        if any(getattr(listener.http, name) != getattr(old.http, name) for name in route_settings):
            return False  # the routes must be rebuilt
        if listener.http.directories != old.http.directories or listener.wamp.http_bridges != old.wamp.http_bridges:
            return False
        if listener.wamp.http_bridges and listener.wamp.uris != old.wamp.uris:
            return False
        # The path is embedded in relay.js.
        return self.listener_context.http is None or listener.websocket.path == old.websocket.path

    def reconfigure(self, listener: Listener, limits: Limits, timing: Timing, slow: Slow) -> bool:
        """Apply new settings to future connections, or change nothing and return False unless ``can_stay_open``.

        Raises:
            ConfigError: If the new certificates are unusable. Nothing is changed.
        """
        if not self.can_stay_open(listener):
            return False

        listener_context = self.listener_context
        if self.contexts is not None and listener.tls is not None and listener.tls != listener_context.listener.tls:
            self.contexts.configure(listener.tls)
        listener_context.apply_settings(listener)
        listener_context.allows_unencrypted = _allows_unencrypted(listener)
        listener_context.limits = limits
        listener_context.timing = timing
        listener_context.slow = slow

        self.factory.reset_accept_rate()
        if listener_context.websockets is not None:
            listener_context.websockets.configure()
        if listener_context.http is not None:
            listener_context.http.configure()
        return True

    # --- IService ---------------------------------------------------------------------------------------------------

    def privilegedStartService(self) -> None:
        """Start listening while privileged ports can still be bound. May raise ``ConfigError``."""
        super().privilegedStartService()  # type: ignore[no-untyped-call]  # Service has no types
        self._ensure_listening()

    def startService(self) -> None:
        """Start listening, unless ``privilegedStartService`` has already done so. May raise ``ConfigError``."""
        super().startService()  # type: ignore[no-untyped-call]  # Service has no types
        self._ensure_listening()

    def stopService(self) -> Deferred[None]:
        """Stop accepting connections. The core closes the existing ones."""
        super().stopService()  # type: ignore[no-untyped-call]  # Service has no types
        return self.stop_accepting()

    # --- inside -----------------------------------------------------------------------------------------------------

    def _ensure_listening(self) -> None:
        if self._port is not None:
            return
        if self.listener_context.listener.address == EXTERNAL:
            self.factory.accepting = bool(self.running)
            if self.contexts is not None and self.running:
                self.contexts.start()
            return

        self.factory.accepting = True
        failures: list[Failure] = []
        self.listen().addErrback(failures.append)
        # Binding is synchronous, so any failure is known by now. twistd reports it and exits.
        if failures:
            failures[0].raiseException()

    def _endpoint(self) -> IStreamServerEndpoint:
        listener = self.listener_context.listener
        inherited = self._adopted or self._inherited(listener)
        # Each datagram transport is imported only if a listener uses it.
        if listener.transport == "kcp":
            from relay.protocols.kcp.endpoint import KcpEndpoint

            assert listener.kcp is not None
            return KcpEndpoint(
                self._reactor, listener.kcp, listener.address, listener.reuse_port, inherited and inherited.dup()
            )
        if listener.transport == "udp":
            foreign_endpoint = self._udp_endpoint(listener, inherited)
            if foreign_endpoint is not None:
                return foreign_endpoint
            from relay.protocols.udp.endpoint import UdpEndpoint

            return UdpEndpoint(
                self._reactor, listener.udp, listener.address, listener.reuse_port, inherited and inherited.dup()
            )
        if listener.transport == "stun" and listener.address.startswith("udp:"):
            from relay.protocols.stun.port import StunEndpoint

            return StunEndpoint(self._reactor, listener.address, listener.reuse_port, inherited and inherited.dup())
        if listener.transport == "quic":
            from relay.protocols.quic.endpoint import QuicEndpoint

            assert self.contexts is not None
            return QuicEndpoint(
                self._reactor,
                listener.quic,
                self.contexts,
                listener.address,
                listener.reuse_port,
                inherited and inherited.dup(),
                listener.protocols,
            )
        return self._stream_endpoint(listener, inherited)

    def _stream_endpoint(self, listener: Listener, inherited: socket.socket | None) -> IStreamServerEndpoint:
        words = endpoint_words(listener.address)
        if inherited is not None and words[0] != "unixpacket":
            adopted = AdoptedStreamServerEndpoint(self._reactor, inherited.fileno(), inherited.family)
            return SystemdEndpoint(self._reactor, adopted)
        if listener.reuse_port:
            sock = shared_socket(listener)
            try:
                # Give the endpoint its own copy of the descriptor.
                endpoint: IStreamServerEndpoint = AdoptedStreamServerEndpoint(
                    self._reactor, os.dup(sock.fileno()), sock.family
                )
                return endpoint
            finally:
                sock.close()

        if words[0] == "unixpacket":
            from relay.protocols.unix_packet import UnixPacketEndpoint

            path, mode, backlog = _unix_address(listener)
            if inherited is None:
                remove_stale(path)
            return UnixPacketEndpoint(self._reactor, path, mode, backlog, inherited)
        if words[0] == "unix" and len(words) > 1:
            remove_stale(words[1].removeprefix("address=").replace("\\", ""))

        parsed: IStreamServerEndpoint = serverFromString(self._reactor, endpoint_with_defaults(listener))
        if isinstance(parsed, AdoptedStreamServerEndpoint):
            return SystemdEndpoint(self._reactor, parsed)
        return parsed


def _allows_unencrypted(listener: Listener) -> bool:
    """Return whether a listener with TLS or the secure channel also accepts unencrypted connections."""
    section = listener.tls or listener.secure
    return section is not None and section.plain


def _listen_with(endpoint: IStreamServerEndpoint, factory: ProtocolDetectorFactory) -> Deferred[IListeningPort]:
    return endpoint.listen(factory)


def describe_bind_error(error: OSError) -> str:
    """Describe a bind error, with a remedy if there is one."""
    remedy = {
        errno.EADDRINUSE: "; stop the program that uses it, perhaps another node, or choose another address",
        errno.EACCES: "; ports below 1024 need root or CAP_NET_BIND_SERVICE",
        errno.EADDRNOTAVAIL: "; this machine has no such address",
    }
    return f"{error.strerror or error}{remedy.get(error.errno or 0, '')}"


def _listen_error(listener: Listener, error: BaseException | None) -> BaseException | None:
    """Convert a listen failure to a one-line ``ConfigError``. Unexpected exceptions are returned unchanged."""
    if isinstance(error, CannotListenError):
        error = error.socketError
    if isinstance(error, OSError):
        return ConfigError(f"cannot listen on {listener.address}: {describe_bind_error(error)}")
    if isinstance(error, ValueError | TypeError | KeyError | IndexError | OverflowError):
        return ConfigError(f"{listener.address} is not a valid Twisted endpoint: {error}")
    return error
