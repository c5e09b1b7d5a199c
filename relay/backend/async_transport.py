"""Sends requests to a node's HTTP API from asyncio, with aiohttp.

A request is never sent twice. aiohttp repeats only idempotent methods, which POST is not, and redirects are turned off.
"""

from __future__ import annotations

import asyncio
import io
import math
from collections.abc import AsyncGenerator
from typing import Any, Final

import aiohttp

from relay.backend._http import (
    IDLE_S_MAX,
    Endpoint,
    HttpSettings,
    check_response_size,
    combine_connect_errors,
    encode_request,
)
from relay.errors import Unavailable

REQUESTS_MAX: Final = 100
"""How many requests one event loop sends at once, so that a burst cannot use up the process's file descriptors."""
LARGE_BYTES_MIN: Final = 1024 * 1024
"""The size from which a body is written in pieces, and only after the server has agreed to it.

A server closes the connection on an oversized body. If a write fails then, asyncio drops the response that says why.
"""


class AsyncHttpTransport:
    """Posts JSON to the API, with a pool of keep-alive connections for each event loop.

    A connection works only in the loop that opened it, but an application's back end can outlive many loops. Test
    clients and Django's ``async_to_sync`` start one for each call.
    """

    def __init__(self, settings: HttpSettings) -> None:
        self.settings = settings
        self._pools: dict[asyncio.AbstractEventLoop, _Pool] = {}

    async def post(self, operation: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Run an operation and return its reply. Raises a ``RelayError`` for every failure."""
        request = encode_request(fields)
        loop = asyncio.get_running_loop()
        pool = self._pools.get(loop)
        if pool is None:
            self._forget_closed_loops()
            pool = self._pools[loop] = _Pool(self.settings)
            await pool.start()
        return await pool.post(operation, request)

    async def close(self) -> None:
        """Close the running loop's connections, once no request is using them."""
        pool = self._pools.pop(asyncio.get_running_loop(), None)
        if pool is not None:
            await pool.close()

    def _forget_closed_loops(self) -> None:
        for loop in self._pools.copy():  # Loops in other threads can change the dictionary meanwhile.
            if loop.is_closed():
                self._pools.pop(loop, None)


class _Pool:
    """The connections of one event loop."""

    def __init__(self, settings: HttpSettings) -> None:
        self._settings = settings
        self._session = _create_session(settings)
        self._lifetime = _keep_open(self._session)
        self._slots = asyncio.Semaphore(REQUESTS_MAX)
        self._request_count = 0
        self._is_closing = False

    async def start(self) -> None:
        """Have the running loop close the connections when it ends."""
        await anext(self._lifetime)

    async def close(self) -> None:
        """Close the connections now, or leave that to the last running request."""
        self._is_closing = True
        if not self._request_count:
            await self._lifetime.aclose()

    async def post(self, operation: str, request: bytes) -> dict[str, Any]:
        """Send a request when it has its turn, and return the reply."""
        self._request_count += 1
        try:
            if operation == "job.status":  # The node holds these, so followers of jobs would take every slot.
                return await self._post_to_first_reachable(operation, request)
            await self._acquire_slot()
            try:
                return await self._post_to_first_reachable(operation, request)
            finally:
                self._slots.release()
        finally:
            self._request_count -= 1
            if self._is_closing:
                await self.close()

    async def _acquire_slot(self) -> None:
        if not self._slots.locked():  # The usual case needs no timer.
            await self._slots.acquire()
            return

        timeout_s = self._settings.timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                await self._slots.acquire()
        except TimeoutError:
            raise Unavailable(
                f"the request was not sent, because it waited {timeout_s:g} s behind {REQUESTS_MAX} running ones; "
                "send fewer at once, or raise timeout_s"
            ) from None

    async def _post_to_first_reachable(self, operation: str, request: bytes) -> dict[str, Any]:
        failures = []
        for endpoint in self._settings.endpoints:
            # aiohttp raises the first three errors only while it connects, when nothing has been sent.
            try:
                status, location, body = await self._exchange(endpoint, operation, request)
            except aiohttp.ClientConnectorCertificateError as error:
                failures.append(endpoint.connect_error(error.certificate_error))
            except aiohttp.ClientConnectorError as error:
                failures.append(endpoint.connect_error(error.os_error))
            except aiohttp.ConnectionTimeoutError:
                failures.append(endpoint.connect_error(TimeoutError("timed out")))
            except TimeoutError:
                self._settings.try_last(endpoint)
                raise endpoint.timeout_error(self._settings.timeout_s) from None
            except aiohttp.ClientResponseError as error:
                # Its repr has the request's headers, and so the API key.
                raise endpoint.exchange_error(aiohttp.ClientError(error.message)) from None
            except (OSError, aiohttp.ClientError) as error:
                raise endpoint.exchange_error(error) from None
            else:
                return endpoint.read_reply(status, location, body)
            self._settings.try_last(endpoint)
        raise combine_connect_errors(failures)

    async def _exchange(self, endpoint: Endpoint, operation: str, request: bytes) -> tuple[int, str, bytes]:
        """Send a request, and return the response's status, ``Location`` header and body."""
        url = endpoint.origin + endpoint.path_of(operation)
        is_large = len(request) >= LARGE_BYTES_MIN
        data = io.BytesIO(request) if is_large else request
        tls = self._settings.tls_context() if endpoint.uses_tls else True
        # Leaving the block before the response has ended, as a cancelled call does, closes the connection.
        async with self._session.post(url, data=data, expect100=is_large, allow_redirects=False, ssl=tls) as response:
            body = bytearray()
            while chunk := await response.content.readany():
                body += chunk
                check_response_size(len(body))
            return response.status, response.headers.get("Location", ""), bytes(body)


def _create_session(settings: HttpSettings) -> aiohttp.ClientSession:
    """Create a session that, like ``http.client``, has no cookies, no compression and no cache of addresses."""
    timeout_s = settings.timeout_s
    # aiohttp has no time limit for sending, so the total stands in for one.
    timeout = aiohttp.ClientTimeout(
        total=3 * timeout_s, connect=timeout_s, sock_read=timeout_s, ceil_threshold=math.inf
    )
    # With aiohttp's own limit, a wait for a free connection would look like a host that is down.
    connector = aiohttp.TCPConnector(limit=0, keepalive_timeout=IDLE_S_MAX, use_dns_cache=False)
    return aiohttp.ClientSession(
        connector=connector,
        timeout=timeout,
        headers={**settings.headers, "Accept-Encoding": "identity"},
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
    )


async def _keep_open(session: aiohttp.ClientSession) -> AsyncGenerator[None]:
    """Keep a session open until this generator is closed.

    asyncio has no hook for the end of a loop, but it closes each started generator then, or when that becomes garbage.
    """
    async with session:
        yield
