"""Connects plain TCP sockets on asyncio, for the cases that ``create_connection`` does not cover."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack
from typing import Any

from relay.util.address_families import ATTEMPT_DELAY_S, alternate_families


async def connect_to_first_address(host: str, port: int) -> socket.socket:
    """Return a socket to the first of a host's addresses that answers (RFC 8305). Raises ``OSError``.

    The caller must limit the time that this takes.
    """
    results = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    destinations = {address[0]: (family, address) for family, *_, address in results}
    untried = alternate_families(list(map(str, destinations)))
    attempts: set[asyncio.Task[socket.socket]] = set()
    failure = OSError(f"{host} has no address")
    try:
        while untried or attempts:
            if untried:
                attempts.add(asyncio.create_task(connect_socket(*destinations[untried.pop(0)])))
            timeout_s = ATTEMPT_DELAY_S if untried else None
            finished, _ = await asyncio.wait(attempts, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            for attempt in finished:
                attempts.remove(attempt)
                try:
                    return attempt.result()
                except OSError as error:
                    failure = error
        raise failure
    finally:
        for attempt in attempts:
            attempt.cancel()
            attempt.add_done_callback(_close_if_connected)


def _close_if_connected(attempt: asyncio.Task[socket.socket]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()


async def connect_socket(family: int, address: tuple[Any, ...]) -> socket.socket:
    """Return a non-blocking socket that is connected to one IP address. Raises ``OSError``."""
    with ExitStack() as on_failure:
        # asyncio turns Nagle's algorithm off only if the socket names its protocol.
        connection = on_failure.enter_context(socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP))
        connection.setblocking(False)
        await asyncio.get_running_loop().sock_connect(connection, address)
        on_failure.pop_all()
    return connection
