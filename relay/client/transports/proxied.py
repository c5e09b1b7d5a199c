"""Opens a socket to a node through an HTTP proxy, on asyncio. The Twisted client uses ``relay.util.dialer``."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack, suppress
from typing import Any, Final

from relay.client.protocol.reconnect import Address
from relay.client.transports.tcp_sockets import connect_socket, connect_to_first_address
from relay.util.address_families import ATTEMPT_DELAY_S
from relay.util.platforms import describe_socket_error
from relay.wire.http_connect import CLIENT_PROXY, authority_of, encode_request, parse_response
from relay.wire.server_urls import ServerUrl, parse_http_url

PROXIED_SCHEMES: Final = ("tcp", "tls", "ws", "wss")
CANNOT_BE_PROXIED: Final = "an HTTP proxy cannot carry this transport; use a URL with tcp, tls, ws or wss, or no proxy"
HTTP_PORT: Final = 80
ADDRESS_TIMEOUT_S: Final = 3.0
"""How long to wait for one of the proxy's addresses, if it has more."""


async def destination_of(address: Address, proxy_url: str) -> dict[str, Any]:
    """Return the arguments with which ``create_connection`` reaches ``address``, through the proxy if there is one."""
    if proxy_url:
        return {"sock": await open_proxied_socket(proxy_url, address.host, address.port)}
    if isinstance(asyncio.get_running_loop(), asyncio.BaseEventLoop):
        return {"host": address.host, "port": address.port, "happy_eyeballs_delay": ATTEMPT_DELAY_S}
    # uvloop would wait for each address to fail before it tries the next.
    return {"sock": await connect_to_first_address(address.host, address.port)}


async def open_proxied_socket(proxy_url: str, host: str, port: int) -> socket.socket:
    """Return a non-blocking socket that leads to ``host``, which the proxy looks up. Raises ``OSError``.

    The caller must limit the time that this takes.
    """
    loop = asyncio.get_running_loop()
    proxy = parse_http_url(proxy_url)
    try:
        request = encode_request(authority_of(host, port), proxy.basic_authorization)
        connection = await _connect_to_proxy(proxy)
    except UnicodeError:
        raise ConnectionError("the host name of the node or of the proxy is invalid") from None
    except OSError as error:
        reason = describe_socket_error(error) if isinstance(error, ConnectionError) else error.strerror
        raise ConnectionError(f"the proxy cannot be reached: {reason}") from None

    with ExitStack() as on_failure:
        on_failure.enter_context(connection)
        await loop.sock_sendall(connection, request)
        response = b""
        while parse_response(response, CLIENT_PROXY) is None:
            # What follows the response comes from the node, and must stay in the socket.
            byte = await loop.sock_recv(connection, 1)
            if not byte:
                raise ConnectionError("the proxy has not answered: it closed the connection")
            response += byte
        on_failure.pop_all()
    return connection


async def _connect_to_proxy(proxy: ServerUrl) -> socket.socket:
    loop = asyncio.get_running_loop()
    results = await loop.getaddrinfo(proxy.host, proxy.port or HTTP_PORT, type=socket.SOCK_STREAM)
    *earlier, last = [(family, address) for family, *_, address in results]
    for family, address in earlier:
        with suppress(OSError):  # If all fail, the error of the last address is reported.
            async with asyncio.timeout(ADDRESS_TIMEOUT_S):
                return await connect_socket(family, address)
    return await connect_socket(*last)
