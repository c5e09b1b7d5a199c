"""Chooses a TURN URL that is reachable from this network, because aiortc uses only the first one that it is given.

For ``turns:``, the system's certificate authorities are trusted, or those in ``SSL_CERT_FILE``.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import closing
from typing import Any, Final

from aiortc.rtcicetransport import parse_stun_turn_uri

from relay.nat.ice import stun

PROBE_TIMEOUT_S: Final = 2.0
RESEND_S: Final = 0.25

IceServer = dict[str, Any]


async def put_reachable_turn_first(servers: list[IceServer]) -> list[IceServer]:
    """Probe all TURN URLs at once, and return ``servers`` preceded by the first that responds, preferring UDP."""
    choices = [{**server, "urls": url} for server in servers if "username" in server for url in server["urls"]]
    if len(choices) <= 1:
        return servers
    choices.sort(key=lambda choice: parse_stun_turn_uri(choice["urls"])["transport"] != "udp")

    probes = [asyncio.create_task(_is_reachable(choice["urls"])) for choice in choices]
    try:
        for choice, probe in zip(choices, probes, strict=True):
            if await probe:
                return [choice, *servers]
    finally:
        for probe in probes:
            probe.cancel()
    return servers


async def _is_reachable(url: str) -> bool:
    """Return whether the server responds to a STUN binding request."""
    server = parse_stun_turn_uri(url)
    request = stun.encode(stun.StunMessage(stun.BINDING, stun.REQUEST, os.urandom(stun.TRANSACTION_BYTES)))
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            if server["transport"] == "udp":
                response = await _query_over_udp(server["host"], server["port"], request)
            else:
                response = await _query_over_tcp(server["host"], server["port"], request, server["scheme"] == "turns")
    except OSError, EOFError:  # This includes timeouts and rejected certificates.
        return False
    return stun.is_stun(response)


async def _query_over_tcp(host: str, port: int, request: bytes, uses_tls: bool) -> bytes:
    reader, writer = await asyncio.open_connection(host, port, ssl=uses_tls)
    with closing(writer):
        writer.write(request)
        return await reader.readexactly(stun.HEADER.size)


async def _query_over_udp(host: str, port: int, request: bytes) -> bytes:
    loop = asyncio.get_running_loop()
    transport, receiver = await loop.create_datagram_endpoint(_ResponseReceiver, remote_addr=(host, port))
    with closing(transport):
        while not receiver.response.done():
            transport.sendto(request)
            await asyncio.wait([receiver.response], timeout=RESEND_S)
    return receiver.response.result()


class _ResponseReceiver(asyncio.DatagramProtocol):
    """Completes ``response`` with the first datagram."""

    def __init__(self) -> None:
        self.response: asyncio.Future[bytes] = asyncio.Future()

    def datagram_received(self, data: bytes, addr: object) -> None:
        if not self.response.done():
            self.response.set_result(data)
