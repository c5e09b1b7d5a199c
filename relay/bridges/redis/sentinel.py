"""Finds the Redis primary through Redis Sentinel on every connection attempt."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.endpoints import connectProtocol
from twisted.internet.interfaces import IReactorTime, IStreamClientEndpoint
from twisted.python.failure import Failure
from txredisapi import MasterNotFoundError, RedisProtocol
from zope.interface import implementer

from relay.bridges.redis.connection import ExplainingMixin, RedisCredentials, describe


class _SentinelProtocol(ExplainingMixin, RedisProtocol):  # type: ignore[misc]  # txredisapi has no types
    pass


@implementer(IStreamClientEndpoint)
class SentinelEndpoint:
    """A client endpoint that connects to whichever server the Sentinels report as the primary.

    It asks all Sentinels at once and uses the first useful answer. txredisapi's ``Sentinel`` class is not used because
    it hides their errors, and gives up permanently after a rejected login.

    Args:
        sentinels: The endpoint of each Sentinel, by its address.
        endpoint: Creates the endpoint for the primary's host and port.
        login: The credentials for the Sentinels.
    """

    def __init__(
        self,
        sentinels: Mapping[str, IStreamClientEndpoint],
        service: str,
        endpoint: Callable[[str, int], IStreamClientEndpoint],
        login: RedisCredentials,
        clock: IReactorTime,
    ) -> None:
        self._sentinels = sentinels
        self._service = service
        self._endpoint = endpoint
        self._login = login
        self._clock = clock

    def connect(self, protocolFactory: Any) -> Deferred[Any]:  # noqa: N803 - Twisted's name
        """Look up the primary and connect to it."""
        queries: list[Deferred[Any]] = []
        errors: list[str] = []
        is_finished = False

        def cancel_queries(_: object = None) -> None:
            nonlocal is_finished
            is_finished = True
            for query in queries:
                query.cancel()

        def answered(address: tuple[str, int]) -> None:
            if not is_finished:
                cancel_queries()
                lookup.callback(address)

        def failed(failure: Failure, sentinel: str) -> None:
            reason = describe(failure, self._login)
            hint = "; check redis.sentinel_password" if reason.startswith(("NOAUTH", "WRONGPASS")) else ""
            errors.append(f"Sentinel {sentinel}: {reason}{hint}")
            if not is_finished and len(errors) == len(self._sentinels):
                lookup.errback(MasterNotFoundError("; ".join(sorted(errors))))

        lookup: Deferred[Any] = Deferred(cancel_queries)
        for address, sentinel in self._sentinels.items():
            query = Deferred.fromCoroutine(self._query(sentinel)).addTimeout(self._login.timeout_s, self._clock)
            queries.append(query.addCallbacks(answered, failed, errbackArgs=(address,)))
        return lookup.addCallback(lambda address: self._endpoint(*address).connect(protocolFactory))

    async def _query(self, sentinel: IStreamClientEndpoint) -> tuple[str, int]:
        protocol = await connectProtocol(sentinel, _SentinelProtocol(convertNumbers=False))
        try:
            if self._login.password:
                await protocol.auth(self._login.password, self._login.username or None)
            words = await protocol.execute_command("SENTINEL", "MASTER", self._service)
        finally:
            protocol.transport.abortConnection()
        state = dict(zip(words[::2], words[1::2], strict=True))
        if {"s_down", "o_down"} & set(state["flags"].split(",")):
            raise MasterNotFoundError(f"the primary of {self._service} is down")
        return state["ip"], int(state["port"])
