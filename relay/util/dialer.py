"""Opens the outgoing stream connections of the server and of the Twisted client.

Twisted's endpoints are not enough by themselves. ``tcp:HOST:PORT`` finds only IPv4 addresses, ``HostnameEndpoint``
rejects names with an underscore, which containers often have, and both wait 30 s for a host that has vanished.
``test_dialing_rules`` checks that no other module uses them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, cast

from service_identity.hazmat import DNS_ID
from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.address import HostnameAddress
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import TCP4ClientEndpoint, UNIXClientEndpoint, clientFromString, wrapClientTLS
from twisted.internet.error import ConnectingCancelledError, DNSLookupError
from twisted.internet.interfaces import (
    IDelayedCall,
    IHostResolution,
    IProtocol,
    IProtocolFactory,
    IResolutionReceiver,
    IStreamClientEndpoint,
)
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.config._server_address import ServerAddress, parse_endpoint
from relay.util.address_families import ATTEMPT_DELAY_S, alternate_families
from relay.util.client_tls import TlsContext
from relay.util.http_tunnel import ProxyEndpoint, TunnelEndpoint
from relay.util.name_resolution import resolver_for
from relay.util.reactor_interface import IReactor
from relay.wire.http_connect import CLIENT_PROXY, authority_of
from relay.wire.server_urls import parse_http_url

LOOKUP_TIMEOUT_S: Final = 30
CONNECT_TIMEOUT_S: Final = 3
"""This is short because packets to a replaced host vanish, and only the next attempt looks up its new address."""


def dialer_for(reactor: IReactor, address: ServerAddress, tls: TlsContext | None = None) -> IStreamClientEndpoint:
    """Return an endpoint that connects to ``address``, and looks its host up again for every connection.

    Connecting fails with ``ConnectError`` or ``DNSLookupError``, or with ``ConnectingCancelledError`` if it is
    cancelled. A refused certificate ends the connection with ``CertificateRefused`` before any data is sent.

    Args:
        tls: A context to use instead of loading the files of ``address.tls``.

    Raises:
        OSError: A file for TLS cannot be read.
        ValueError: The contents of such a file, or the address, are unusable.
    """
    endpoint = _plain_endpoint(reactor, address)
    if tls is None and address.tls is not None:
        tls = TlsContext(address.tls)
    if tls is None:
        return endpoint
    return wrapClientTLS(tls.creator_for(address.host), endpoint, reactor)


def proxied_dialer_for(reactor: IReactor, address: ServerAddress, proxy_url: str) -> IStreamClientEndpoint:
    """Like ``dialer_for``, for a client that reaches a host and port through the HTTP proxy at ``proxy_url``."""
    url = parse_http_url(proxy_url)
    proxy_address = ServerAddress(url.host, url.port or 80, timeout_s=address.timeout_s)
    proxy = ProxyEndpoint(dialer_for(reactor, proxy_address), CLIENT_PROXY)
    authority = authority_of(address.host, address.port)
    tunnel = TunnelEndpoint(reactor, proxy, authority, url.basic_authorization, CLIENT_PROXY)
    if address.tls is None:
        return tunnel
    return wrapClientTLS(TlsContext(address.tls).creator_for(address.host), tunnel, reactor)


def describe_unusable_endpoint(text: str) -> str:
    """Return why no dialer can be made from an endpoint string, or "" if one can."""
    try:
        dialer_for(cast(IReactor, None), parse_endpoint(text))  # Nothing uses the reactor before connecting.
    except (ValueError, OSError) as error:
        return str(error)
    return ""


def _plain_endpoint(reactor: IReactor, address: ServerAddress) -> IStreamClientEndpoint:
    if address.route is not None:
        return dialer_for(reactor, address.route)
    if address.foreign_endpoint:
        try:
            endpoint: IStreamClientEndpoint = clientFromString(reactor, address.foreign_endpoint)
        except TypeError, LookupError:
            raise ValueError("the endpoint has missing or unknown options") from None
        return endpoint

    timeout_s = CONNECT_TIMEOUT_S if address.timeout_s is None else address.timeout_s
    if address.path:
        return UNIXClientEndpoint(reactor, address.path, timeout_s)
    if isIPAddress(address.host) or isIPv6Address(address.host):
        return _ip_endpoint(reactor, address, address.host, timeout_s)
    return _NameEndpoint(reactor, address, timeout_s)


def _ip_endpoint(reactor: IReactor, address: ServerAddress, ip: str, timeout_s: float) -> IStreamClientEndpoint:
    source = (address.source_host, 0) if address.source_host else None
    # Despite its name, this endpoint also accepts a numeric IPv6 address.
    return TCP4ClientEndpoint(reactor, ip, address.port, timeout_s, source)


@implementer(IStreamClientEndpoint)
class _NameEndpoint:
    """Connects to whichever IP address of a host name accepts first."""

    def __init__(self, reactor: IReactor, address: ServerAddress, timeout_s: float) -> None:
        self._reactor = reactor
        self._address = address
        self._timeout_s = timeout_s

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[IProtocol]:  # noqa: N803 - Twisted's name
        lookup = _Lookup(self._reactor, self._address)
        return lookup.start().addCallback(self._connect_to_any, protocolFactory)

    def _connect_to_any(self, ips: list[str], factory: IProtocolFactory) -> Deferred[IProtocol]:
        if self._address.prefers_ipv4:
            ips = sorted(ips, key=isIPv6Address)
        endpoints = [_ip_endpoint(self._reactor, self._address, ip, self._timeout_s) for ip in alternate_families(ips)]
        return _Race(self._reactor, self._address, endpoints, factory).start()


def _cancelled(address: ServerAddress) -> ConnectingCancelledError:
    return ConnectingCancelledError(HostnameAddress(address.host.encode(), address.port))


@implementer(IResolutionReceiver)
class _Lookup:
    """Finds the IP addresses of a host name."""

    def __init__(self, reactor: IReactor, address: ServerAddress) -> None:
        self._reactor = reactor
        self._address = address
        self._ips: list[str] = []
        self._result: Deferred[list[str]] | None = None

    def start(self) -> Deferred[list[str]]:
        """Return a Deferred that fires with at least one address, or fails with ``DNSLookupError``."""
        result = self._result = Deferred(lambda _: self._finish(_cancelled(self._address)))
        host = self._address.host
        timed_out = DNSLookupError(f"{host}: no answer within {LOOKUP_TIMEOUT_S} s")
        self._timeout = self._reactor.callLater(LOOKUP_TIMEOUT_S, self._finish, timed_out)
        try:
            name = host if host.isascii() else DNS_ID(host).hostname.decode()
            name.encode("idna")  # Twisted's resolver never answers if this fails, as it does for an empty label.
        except ValueError:
            self._finish(DNSLookupError(f"{host!r} is not a host name"))
        else:
            resolver_for(self._reactor).resolveHostName(self, name)
        return result

    def _finish(self, error: Exception | None) -> None:
        result, self._result = self._result, None
        if result is None:
            return
        if self._timeout.active():
            self._timeout.cancel()
        if error is None:
            result.callback(self._ips)
        else:
            result.errback(error)

    # --- IResolutionReceiver

    def resolutionBegan(self, resolutionInProgress: IHostResolution) -> None:  # noqa: N802, N803 - Twisted's names
        """Do nothing."""

    def addressResolved(self, address: Any) -> None:  # noqa: N802 - Twisted's name
        if address.host not in self._ips:
            self._ips.append(address.host)

    def resolutionComplete(self) -> None:  # noqa: N802 - Twisted's name
        self._finish(None if self._ips else DNSLookupError(self._address.host))


class _Race:
    """Tries endpoints in order, without waiting long for each. The first connection cancels the other attempts."""

    def __init__(
        self,
        reactor: IReactor,
        address: ServerAddress,
        endpoints: Sequence[IStreamClientEndpoint],
        factory: IProtocolFactory,
    ) -> None:
        self._reactor = reactor
        self._address = address
        self._untried = deque(endpoints)
        self._factory = factory
        self._attempts: list[Deferred[IProtocol]] = []
        self._next_attempt: IDelayedCall | None = None
        self._result: Deferred[IProtocol] | None = None

    def start(self) -> Deferred[IProtocol]:
        """Return a Deferred that fires with the connected protocol, or with the error of the last attempt to fail."""
        result = self._result = Deferred(lambda _: self._finish(Failure(_cancelled(self._address))))
        self._try_next()
        return result

    def _try_next(self) -> None:
        self._cancel_timer()
        endpoint = self._untried.popleft()
        if self._untried:
            self._next_attempt = self._reactor.callLater(ATTEMPT_DELAY_S, self._try_next)
        attempt = endpoint.connect(self._factory)
        self._attempts.append(attempt)
        attempt.addBoth(partial(self._attempt_ended, attempt))

    def _attempt_ended(self, attempt: Deferred[IProtocol], outcome: IProtocol | Failure) -> None:
        self._attempts.remove(attempt)
        if self._result is None:
            return  # ``_finish`` has cancelled it.
        if not isinstance(outcome, Failure):
            self._finish(outcome)
        elif self._untried:
            self._try_next()
        elif not self._attempts:
            self._finish(outcome)

    def _finish(self, outcome: IProtocol | Failure) -> None:
        result, self._result = self._result, None
        assert result is not None
        self._cancel_timer()
        for attempt in list(self._attempts):
            attempt.cancel()
        if isinstance(outcome, Failure):
            result.errback(outcome)
        else:
            result.callback(outcome)

    def _cancel_timer(self) -> None:
        if self._next_attempt is not None and self._next_attempt.active():
            self._next_attempt.cancel()
        self._next_attempt = None
