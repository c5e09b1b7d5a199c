"""Parses server URLs, and decides which address to try next and when.

    tcp://HOST:PORT   tls://HOST:PORT   unix:PATH   udp://HOST:PORT   kcp://HOST:PORT   quic://HOST:PORT
    unixpacket:PATH   ws://HOST[:PORT]/PATH   wss://HOST[:PORT]/PATH   [?form=json]
    tcp://HOST:PORT?key=SHA256:…      the secure channel (docs/integrations/secure-channel.md), with a pinned server key
    tcp://HOST:PORT?key=first-use     the secure channel with trust on first use; both also work with udp://
    kcp://HOST:PORT?cipher=…&key=…&profile=…&error_correction=…&mtu=…     defaults come from ClientOptions.kcp
    auto://HOST:PORT[?key=…]          udp with a fallback to tcp on the same port; a key applies to both

An address may have fallbacks to the same server, for networks that block the preferred transport. Fallbacks come from
an ``auto://`` URL or from the ``prefer`` argument of ``connect``. ``relay.client.protocol.connect_race`` tries them
concurrently. Once a fallback has worked, it is tried first for the next ``REMEMBER_S`` seconds.

A client starts with a random address, which spreads clients over the nodes. After a failure, it immediately tries the
next address. Once all addresses have failed, it waits with exponential backoff and full jitter, so that the clients of
a restarted node do not all reconnect at once. When an established connection breaks, the same address is tried first,
because that node has the session. The server's close frame (goodbye) may specify the address to reconnect to, and a
delay.

Like the Go client, this one first tries the address to which it was connected, whereas the JavaScript client starts
again with its first URL. With ``prefer``, reconnects start with the transport that worked, for the next ten minutes.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple
from urllib.parse import SplitResult, parse_qs, parse_qsl, urlsplit

import msgspec

from relay.client.options import ClientOptions
from relay.errors import ConfigError
from relay.util.backoff import backoff_s
from relay.wire import kinds, udp_link, udp_packets
from relay.wire.hosts import bracket_host

DEFAULT_PORTS = {"tcp": 8000, "tls": 8443, "udp": 8000, "kcp": 8000, "quic": 8443, "ws": 80, "wss": 443}
UNIX_SCHEMES = ("unix", "unixpacket")
SECURE = frozenset({"tls", "wss", "quic", *UNIX_SCHEMES})
DATAGRAM_HEARTBEAT_S = 15.0
"""The heartbeat interval on datagram transports.

It must be short because many NATs drop a UDP mapping after 30 s of silence, although RFC 4787 requires two minutes.
"""
REMEMBER_S = 600.0
"""How long a working fallback is tried first. After that the network may have changed, so the order is reset."""
FORMS = ("binary", "json")
KCP_KEYS = frozenset({"cipher", "key", "profile", "error_correction", "mtu"})
"""The ``KcpSettings`` fields that a kcp URL may set in its query."""
OPEN, FENCED, PROVED = range(3)
"""The security levels of an address, from lowest to highest.

``OPEN`` is unprotected. ``FENCED`` is protected by a shared secret or an unverified key. ``PROVED`` means that the
server is authenticated.
"""
FIRST_USE = "first-use"
AUTO = ("udp", "tcp")
"""The transports that ``auto`` tries, in order of preference. They have the same security level."""
_FINGERPRINT = re.compile("SHA256:[A-Za-z0-9+/]{43}")
REDIRECTS_MAX = 4  # The limit on consecutive redirects.


class Address(msgspec.Struct, frozen=True):
    """A parsed server URL.

    Attributes:
        path: The socket path (unix), or the request path and query (ws, wss).
        form: The encoding, ``binary`` or ``json``.
        key: The fingerprint of the server's key, ``FIRST_USE``, or "" if the secure channel is not used.
        kcp: Overrides for ``KcpSettings``, as name and value pairs.
        others: Fallback addresses of the same server, in order of preference.
        at: The IP address to use, if the host name resolved to more than one.
    """

    scheme: str
    host: str
    port: int
    path: str
    form: str = "binary"
    key: str = ""
    kcp: tuple[tuple[str, str], ...] = ()
    others: tuple[Address, ...] = ()
    at: str = ""

    @property
    def ways(self) -> tuple[Address, ...]:
        """This address and its fallbacks, in order of preference."""
        return (self, *self.others)

    @property
    def known_as(self) -> str:
        """The name under which the server's key is stored for trust on first use. All transports use the same name."""
        return self.path if self.scheme in UNIX_SCHEMES else str(self).partition("://")[2]

    @property
    def protection(self) -> int:
        """The lowest security level among this address and its fallbacks: ``OPEN``, ``FENCED`` or ``PROVED``."""
        level = OPEN
        if self.scheme in SECURE or self.key not in ("", FIRST_USE):
            level = PROVED
        elif self.key or self.scheme == "kcp":
            level = FENCED
        return min([level, *(other.protection for other in self.others)])

    @property
    def websocket(self) -> bool:
        """Whether the transport is a WebSocket."""
        return self.scheme in ("ws", "wss")

    @property
    def tls(self) -> bool:
        """Whether the transport is encrypted by TLS."""
        return self.scheme in ("tls", "wss")

    @property
    def frame_bytes_max(self) -> int:
        """The transport's frame size limit, or 0 if it has none."""
        if self.scheme != "udp":
            return 0
        overhead = udp_packets.HEAD_BYTES + udp_link.CONTENT_BYTES + (udp_packets.SEAL_BYTES if self.key else 0)
        return udp_packets.MTU_BYTES_DEFAULT - overhead

    @property
    def heartbeat_s(self) -> float:
        """The default heartbeat interval for this transport, or 0 to use the server's."""
        return DATAGRAM_HEARTBEAT_S if self.scheme in ("udp", "kcp", "quic") else 0.0

    @property
    def apart(self) -> int:
        """The message flags that make this transport send a message out of band, outside the session's ordered stream.

        To resume a session, both sides count the frames that they have received. Out-of-band messages are not counted.
        """
        if self.scheme == "udp":
            return kinds.UNRELIABLE
        # The JSON encoding sends everything on one stream.
        if self.scheme == "quic" and self.form == "binary":
            return kinds.UNRELIABLE | kinds.INDEPENDENT
        return 0

    def __str__(self) -> str:
        if self.scheme in UNIX_SCHEMES:
            return f"{self.scheme}:{self.path}"
        if self.scheme == "in-process":
            return self.scheme
        return f"{self.scheme}://{bracket_host(self.host)}:{self.port}{self.path}"

    def __repr__(self) -> str:
        return f"<Address {self}>"  # Omits the secrets in ``kcp``.


def parse(url: str) -> Address:
    """Parse a server URL. Raises ``ConfigError`` if it is not valid."""
    if not isinstance(url, str):
        raise ConfigError(f"expected a URL, not {type(url).__name__}; pass several as in connect(*urls)")
    scheme, _, rest = url.partition("://")
    if scheme == "auto":
        return address_with_fallbacks([parse(f"{transport}://{rest}") for transport in AUTO])
    if scheme == "kcp":
        return _parse_kcp(url)
    return _parse(url)


def address_with_fallbacks(addresses: Sequence[Address]) -> Address:
    """Return the first address, with the others as its fallbacks. Raises ``ConfigError`` if there are none."""
    candidates = [candidate for address in addresses for candidate in address.ways]
    if not candidates:
        raise ConfigError("no address to connect to")
    first, *others = (msgspec.structs.replace(candidate, others=()) for candidate in dict.fromkeys(candidates))
    return msgspec.structs.replace(first, others=tuple(others))


def _parse_kcp(url: str) -> Address:
    """Parse a kcp URL. Error messages omit the query, because it contains secrets."""
    base_url, _, query = url.partition("?")
    settings = dict(parse_qsl(query.replace("+", "%2B"), keep_blank_values=True))  # A passphrase may contain "+".
    encoding = settings.pop("form", "binary")
    for name in settings:
        if name not in KCP_KEYS:
            raise ConfigError(f"{base_url}: unknown kcp option {name}; expected {', '.join(sorted(KCP_KEYS))} or form")
    if "mtu" in settings and not settings["mtu"].isdecimal():
        raise ConfigError(f"{base_url}: mtu must be a number of bytes")
    return msgspec.structs.replace(_parse(f"{base_url}?form={encoding}"), kcp=tuple(sorted(settings.items())))


def _parse(url: str) -> Address:
    parts = urlsplit(url)
    query = parse_qs(parts.query)
    encoding = query.pop("form", ["binary"])[-1]
    # Query parsing turns "+" into a space, and fingerprints never contain spaces.
    key = query.get("key", [""])[-1].replace(" ", "+") if parts.scheme in ("tcp", "udp", *UNIX_SCHEMES) else ""
    if key and key != FIRST_USE and not _FINGERPRINT.fullmatch(key):
        raise ConfigError(f"{url}: key must be SHA256: and 43 letters, as relay key show prints it, or {FIRST_USE}")
    if parts.scheme == "udp" and encoding != "binary":
        raise ConfigError(f"{url}: udp supports only form=binary")
    if encoding not in FORMS:
        raise ConfigError(f"{url}: form must be binary or json, not {encoding!r}")

    if parts.scheme in UNIX_SCHEMES:
        path = parts.netloc + parts.path
        if not path:
            raise ConfigError(f"{url}: the path of the socket is missing")
        return Address(parts.scheme, host="", port=0, path=path, form=encoding, key=key)
    return _parse_network_address(url, parts, encoding, key)


def _parse_network_address(url: str, parts: SplitResult, encoding: str, key: str) -> Address:
    if parts.scheme not in DEFAULT_PORTS:
        raise ConfigError(
            f"{url}: the address must begin with tcp://, tls://, unix:, udp://, kcp://, quic://, ws://, wss:// or auto://"
        )
    try:
        port = parts.port
    except ValueError:
        raise ConfigError(f"{url}: the port must be a number from 1 to 65535") from None
    if not parts.hostname:
        raise ConfigError(f"{url}: the host is missing")
    if parts.username is not None or parts.password is not None:
        raise ConfigError(f"{parts.scheme}://{parts.hostname}: the address must not contain a user or password")

    path = ""
    if parts.scheme in ("ws", "wss"):
        path = parts.path or "/ws"
        parameters = [pair for pair in parts.query.split("&") if pair and not pair.startswith("form=")]
        if parameters:
            path += "?" + "&".join(parameters)
    elif parts.path not in ("", "/"):
        raise ConfigError(f"{url}: a {parts.scheme} address has no path")
    return Address(parts.scheme, parts.hostname, port or DEFAULT_PORTS[parts.scheme], path, encoding, key)


class _Fallback(NamedTuple):
    """A fallback ``address`` at which ``server`` was reached. It is tried first until ``expires_at``."""

    server: Address
    address: Address
    expires_at: float


class ReconnectPolicy:
    """Chooses the address and delay of each connection attempt. ``draw`` returns a random number in [0, 1)."""

    def __init__(self, addresses: Iterable[Address], options: ClientOptions, draw: Callable[[], float]) -> None:
        self.addresses = list(dict.fromkeys(addresses))[: options.addresses_max]
        if not self.addresses:
            raise ConfigError("no address to connect to")
        self.rounds = 0
        self._own_addresses = tuple(self.addresses)
        self._options = options
        self._random = draw
        self._index = int(draw() * len(self.addresses)) % len(self.addresses)
        self._failures_in_round = 0
        self._redirects = 0
        self._redirect_address: Address | None = None
        self._protection_min = min(address.protection for address in self.addresses)
        self._working_fallback: _Fallback | None = None

    @property
    def address(self) -> Address:
        """The address for the next attempt."""
        return self._redirect_address or self.addresses[self._index]

    def ways(self, now: float) -> list[Address]:
        """Return the next address and its fallbacks, in the order in which to try them."""
        address = self.address
        candidates = list(address.ways)
        fallback = self._working_fallback
        if fallback is not None and fallback.server == address and now < fallback.expires_at:
            candidates.remove(fallback.address)
            candidates.insert(0, fallback.address)
        return candidates

    def answered(self, way: Address, now: float) -> None:
        """Record the transport on which the handshake succeeded."""
        way = msgspec.structs.replace(way, at="")
        address = self.address
        fallback = self._working_fallback
        if way == address.ways[0]:
            self._working_fallback = None
        elif fallback is None or fallback.server != address or fallback.address != way or fallback.expires_at <= now:
            self._working_fallback = _Fallback(address, way, now + REMEMBER_S)

    def _backoff_s(self) -> float:
        return self._random() * backoff_s(self._options.backoff_s_min, self._options.backoff_s_max, self.rounds)

    def failed(self) -> float:
        """Record a failed attempt, and return the delay in seconds before the next one."""
        if self._redirect_address is not None:
            self._redirect_address = None
            return 0.0

        self._index = (self._index + 1) % len(self.addresses)
        self._failures_in_round += 1
        if self._failures_in_round < len(self.addresses):
            return 0.0

        self._failures_in_round = 0
        self.rounds += 1
        return self._backoff_s()

    def skip_address(self) -> None:
        """Make the next attempt go to the next address, without the delay that follows failures."""
        self._index = (self._index + 1) % len(self.addresses)
        self.rounds = 0

    def dropped(self, lived_s: float, wait_s: float = 0.0, prefer: str = "") -> float:
        """Record the loss of a connection that lasted ``lived_s``, and return the delay in seconds before reconnecting.

        ``wait_s`` and ``prefer`` are the delay and address from the server's goodbye, if any.
        """
        self._failures_in_round = self._redirects = 0
        self.rounds = 0 if lived_s >= self._options.stable_s else self.rounds + 1
        self._redirect_address = self._parse_if_acceptable(prefer)
        return wait_s + self._backoff_s()

    def redirected(self, wait_s: float, prefer: str) -> float:
        """Record a goodbye that arrived during the handshake and specified an address or a delay.

        Return the delay in seconds before the next attempt.
        """
        self._redirects += 1
        address = self._parse_if_acceptable(prefer)
        if address is None or self._redirects > REDIRECTS_MAX:
            return max(wait_s, self.failed())
        self._redirect_address = address
        return wait_s

    def learn(self, urls: Iterable[str]) -> None:
        """Add the addresses that the server advertised, after those that the application supplied.

        If they do not fit, those that are no longer advertised make room.
        """
        parsed = dict.fromkeys(self._parse_if_acceptable(url) for url in urls)
        new = [address for address in parsed if address is not None and address not in self.addresses]
        if len(self.addresses) + len(new) > self._options.addresses_max:
            current = self.addresses[self._index]
            wanted = {current, *self._own_addresses, *parsed}
            self.addresses = [address for address in self.addresses if address in wanted]
            self._index = self.addresses.index(current)
        self.addresses += new[: self._options.addresses_max - len(self.addresses)]

    def _parse_if_acceptable(self, url: str) -> Address | None:
        """Parse a URL from the server. Return None if it is invalid or less secure than the application's addresses."""
        if not url:
            return None
        try:
            address = parse(url)
        except ConfigError:
            return None  # A newer server may advertise schemes that this client does not know.
        if address.protection < self._protection_min:
            return None

        encoding = self.addresses[0].form
        if "form=" in url or any(candidate.scheme == "udp" for candidate in address.ways):
            return address
        return msgspec.structs.replace(address, form=encoding)
