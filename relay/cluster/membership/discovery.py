"""Peer discovery through DNS and multicast, implementing :class:`relay.interfaces.IRegistry`.

Every ``poll_s`` seconds, each node multicasts an announcement. It consists of the MessagePack array
``[1, name, port]``, followed by a signature. The signature is the HMAC-SHA-256 of the string "mesh" and the encoded
array, keyed with the shared secret. Receivers take the node's host from the source address of the datagram. An
announcement cannot be forged without the secret, but it can be recorded and replayed.
"""
# ruff: noqa: N802, N803 - the names of methods and arguments are Twisted's

from __future__ import annotations

import hmac
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec
from twisted.internet.defer import succeed
from twisted.internet.interfaces import IDelayedCall, IResolutionReceiver
from twisted.internet.protocol import DatagramProtocol
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.config.addresses import format_host_port
from relay.interfaces import IRegistry
from relay.util.log_throttle import LogThrottle
from relay.util.name_resolution import resolver_for
from relay.util.reactor_interface import IReactor

log = Logger()

OnFound = Callable[[Iterable[str]], object]

VERSION: Final = 1
MAC_BYTES: Final = 32
REPEAT_S: Final = 60.0
"""The minimum interval between log messages about the same problem."""


class Announcement(msgspec.Struct, array_like=True, frozen=True):
    """Announces a node's port. ``name`` is the name of its cluster or mesh. Later versions may add fields."""

    version: int
    name: str
    port: int


def encode_announcement(secret: bytes, name: str, port: int) -> bytes:
    """Build a signed announcement datagram."""
    content = msgspec.msgpack.encode(Announcement(VERSION, name, port))
    return content + _mac(secret, content)


def parse_announcement(secret: bytes, name: str, datagram: bytes) -> int:
    """Return the port in an announcement, or 0 if the announcement is invalid or belongs to another mesh."""
    content = datagram[:-MAC_BYTES]
    mac = datagram[-MAC_BYTES:]
    if not hmac.compare_digest(mac, _mac(secret, content)):
        return 0
    try:
        decoded = msgspec.msgpack.decode(content, type=Announcement)
    except msgspec.DecodeError:
        return 0
    return decoded.port if decoded.name == name and 0 < decoded.port < 65_536 else 0


def _mac(secret: bytes, content: bytes) -> bytes:
    return hmac.digest(secret, b"mesh" + content, "sha256")


@implementer(IRegistry)
class MulticastDiscovery(DatagramProtocol):
    """Finds nodes on the local network by multicast.

    Args:
        group: The multicast address and port.
        interface: The address of the local interface, or '' for any.
        section: The configuration section to name in log messages.
    """

    def __init__(
        self,
        secret: bytes,
        name: str,
        group: tuple[str, int],
        interface: str,
        poll_s: float,
        reactor: IReactor,
        section: str = "mesh",
    ) -> None:
        self._section = section
        self._secret = secret
        self._name = name
        self._group = group
        self._interface = interface
        self._interval_s = poll_s
        self._reactor = reactor
        self._datagram = b""
        self._on_found: OnFound | None = None
        self._port: Any = None
        self._log_throttle = LogThrottle(reactor, REPEAT_S)
        self._announcer = LoopingCall(self._announce)
        self._announcer.clock = reactor
        self._rejoin_call: IDelayedCall | None = None

    def start(self, port: int, found: OnFound) -> None:
        """Start calling ``found`` with the discovered addresses. Also announce this node's ``port``, unless it is 0."""
        self._datagram = encode_announcement(self._secret, self._name, port) if port else b""
        self._on_found = found
        self._port = self._reactor.listenMulticast(self._group[1], self, listenMultiple=True)

    def stop(self) -> None:
        """Stop announcing and listening."""
        self._on_found = None
        if self._announcer.running:
            self._announcer.stop()
        if self._rejoin_call is not None and self._rejoin_call.active():
            self._rejoin_call.cancel()
        if self._port is not None:
            self._port.stopListening()

    # --- DatagramProtocol -------------------------------------------------------------------------------------------

    def startProtocol(self) -> None:
        """Join the multicast group and start announcing this node."""
        transport: Any = self.transport
        ready = transport.setOutgoingInterface(self._interface) if self._interface else succeed(None)
        ready.addCallback(lambda _: transport.joinGroup(self._group[0], self._interface))
        ready.addCallbacks(self._joined, self._join_failed)

    def datagramReceived(self, datagram: bytes, addr: tuple[str, int]) -> None:
        port = parse_announcement(self._secret, self._name, datagram)
        if port and self._on_found is not None:
            self._on_found([format_host_port(addr[0], port)])

    def _joined(self, _: object) -> None:
        if self._on_found is not None and self._datagram:
            self._announcer.start(self._interval_s)

    def _announce(self) -> None:
        assert self.transport is not None
        try:
            self.transport.write(self._datagram, self._group)
        except OSError as error:
            self._log_error(error.strerror or str(error))

    def _join_failed(self, failure: Failure) -> None:
        """Try again later to join the multicast group.

        The network may not be up yet on a host that is booting.
        """
        if self._on_found is not None:
            self._log_error(failure.getErrorMessage())
            self._rejoin_call = self._reactor.callLater(self._interval_s, self.startProtocol)

    def _log_error(self, reason: str) -> None:
        if self._log_throttle.check("") is not None:
            log.error(
                "multicast discovery failed: {why}. Set {section}.interface to this machine's address in "
                "their network, or name them in {section}.find",
                why=reason,
                section=self._section,
            )


@implementer(IRegistry)
class DnsDiscovery:
    """Finds the nodes that listen on ``port`` by periodically resolving ``host``, which may also be an IP address."""

    def __init__(self, host: str, port: int, poll_s: float, reactor: IReactor, section: str = "mesh") -> None:
        self._section = section
        self._host = host
        self._port = port
        self._interval_s = poll_s
        self._reactor = reactor
        self._log_throttle = LogThrottle(reactor, REPEAT_S)
        self.is_resolving = False
        self._on_found: OnFound | None = None
        self._poller = LoopingCall(self._poll)
        self._poller.clock = reactor

    def start(self, port: int, found: OnFound) -> None:
        """Start resolving the name, and call ``found`` with the addresses of each answer."""
        self._on_found = found
        self._poller.start(self._interval_s)

    def stop(self) -> None:
        """Stop resolving."""
        self._on_found = None
        if self._poller.running:
            self._poller.stop()

    def _poll(self) -> None:
        if not self.is_resolving:
            self.is_resolving = True
            resolver_for(self._reactor).resolveHostName(_AddressCollector(self._resolved), self._host)

    def _resolved(self, hosts: list[str]) -> None:
        self.is_resolving = False
        if self._on_found is None:
            return

        if not hosts and self._log_throttle.check("") is not None:
            log.warn("{section}.find: {name} has no address", section=self._section, name=self._host)
        self._on_found([format_host_port(host, self._port) for host in hosts])


@implementer(IResolutionReceiver)
class _AddressCollector:
    """Collects the addresses that one name resolves to."""

    def __init__(self, done: Callable[[list[str]], object]) -> None:
        self._done = done
        self._hosts: list[str] = []

    def resolutionBegan(self, resolutionInProgress: object) -> None:
        """Do nothing."""

    def addressResolved(self, address: Any) -> None:
        if address.host not in self._hosts:
            self._hosts.append(address.host)

    def resolutionComplete(self) -> None:
        self._done(self._hosts)
