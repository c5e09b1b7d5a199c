"""Diagnoses the client's NAT with the node's STUN servers. The report is for users; hole punching does not use it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Final, Literal

import msgspec

from relay.client.direct.sockets import Sockets, stun_servers
from relay.client.runtime import Runtime
from relay.errors import RemoteProtocolError
from relay.nat.ice import stun
from relay.nat.ice.binding import CHANGE_HOST, CHANGE_PORT
from relay.nat.ice.nat_detection import RETRY_TICKS, TICK_S, Kind, NatDetector, classify_nat
from relay.nat.ice.stun import HostPort, StunMessage

FILTER_TICKS: Final = 60

Admits = Literal["everybody", "known addresses", "known addresses and ports", "unknown"]


class StunServers(msgspec.Struct, frozen=True):
    """The reply to ``$direct.servers``."""

    stun: tuple[str, ...] = ()
    turn: bool = False


class NatReport(msgspec.Struct, frozen=True):
    """A description of the client's network.

    Attributes:
        kind: The NAT kind; see ``relay.nat.ice.nat_detection``.
        local: The client's local IP addresses.
        outside: The external IP address, or "" if it is unknown.
        translated: Whether the client is behind a NAT.
        admits: Which senders the NAT accepts datagrams from. In its values, "known" refers to a destination that the
            client has already sent to.
        servers: The number of STUN servers that the node advertises.
        turn: Whether the node offers a TURN server.
    """

    kind: Kind
    local: tuple[str, ...]
    outside: str
    translated: bool
    admits: Admits
    servers: int
    turn: bool


async def probe_nat(runtime: Runtime, host: str, servers: StunServers) -> NatReport:
    """Probe the STUN servers of the node at ``host``. This takes up to four seconds."""
    hosts = await runtime.resolve(host)
    addresses = await stun_servers(runtime, servers.stun, hosts)
    with closing(Sockets(runtime, lambda _, datagram, source: detector.receive(datagram, source))) as sockets:
        detector = NatDetector(addresses, partial(sockets.send, 0), runtime.random_bytes)
        sockets.add(1)
        local = sockets.local(hosts)
        detector.start()
        await _tick_until(runtime, lambda _: detector.tick(), lambda _: detector.done)

    profile = classify_nat(detector.mapped_addresses, local)
    admits = (
        "unknown"
        if detector.alternate_address is None
        else await _detect_filtering(runtime, addresses[0], detector.alternate_address)
    )
    external = profile.outside
    return NatReport(
        kind=profile.kind,
        local=tuple(host for host, _ in local),
        outside="" if external is None else external[0],
        translated=external is not None and external not in local,
        admits=admits,
        servers=len(addresses),
        turn=servers.turn,
    )


async def _detect_filtering(runtime: Runtime, server: HostPort, alternate: HostPort) -> Admits:
    """Test the NAT's filtering behaviour (RFC 5780 section 4.4) on a fresh socket."""
    responders: set[HostPort] = set()
    transactions = {
        change: runtime.random_bytes(stun.TRANSACTION_BYTES) for change in (CHANGE_PORT, CHANGE_PORT | CHANGE_HOST)
    }

    def receive(number: int, datagram: bytes, source: HostPort) -> None:
        with suppress(RemoteProtocolError):
            if stun.decode(datagram).transaction in transactions.values():
                responders.add(source)

    def send_queries(ticks: int) -> None:
        if ticks and ticks not in RETRY_TICKS:
            return
        for change, transaction in transactions.items():
            request = StunMessage(stun.BINDING, stun.REQUEST, transaction, {stun.CHANGE_REQUEST: change})
            sockets.send(0, stun.encode(request), server)

    with closing(Sockets(runtime, receive)) as sockets:
        sockets.add(1)
        await _tick_until(runtime, send_queries, lambda ticks: alternate in responders or ticks >= FILTER_TICKS)

    if alternate in responders:
        return "everybody"
    same_host_other_port = (server[0], alternate[1])
    return "known addresses" if same_host_other_port in responders else "known addresses and ports"


async def _tick_until(runtime: Runtime, tick: Callable[[int], object], is_done: Callable[[int], bool]) -> None:
    ticks = 0
    while not is_done(ticks):
        tick(ticks)
        ticks += 1
        waiter = runtime.waiter()
        runtime.call_at(runtime.now() + TICK_S, partial(waiter.succeed, None))
        await waiter
