"""Finds the Redis primary through Redis Sentinel, and notices when it is being replaced.

After a planned failover, the old primary accepts writes for about ten more seconds, and then discards them. The
Sentinels are therefore polled all the time. Polling also reveals the start of a failover, whereas the event
``+switch-master`` marks its end.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.interfaces import IReactorTime, IStreamClientEndpoint
from twisted.internet.task import LoopingCall, deferLater
from twisted.python.failure import Failure
from txredisapi import MasterNotFoundError, RedisError
from zope.interface import implementer

from relay.redis.cluster import Address, EndpointFactory
from relay.redis.connection import OutageLog, RedisConnection, RedisCredentials, describe_login_failure, limit_attempt

POLL_INTERVAL_S: Final = 0.1
_BEFORE_PROMOTION: Final = ("select_slave", "send_slaveof_noone", "wait_promotion")
_AFTER_PROMOTION: Final = ("reconf_slaves", "update_config")


@attrs.frozen(order=True)
class _Report:
    """One Sentinel's view of the primary. Of two reports, the greater one is the more recent or more useful."""

    epoch: int
    is_being_replaced: bool
    is_up: bool
    address: Address

    @classmethod
    def parse(cls, reply: list[bytes]) -> _Report:
        words = [word.decode() for word in reply]
        fields = dict(zip(words[::2], words[1::2], strict=True))
        stage = fields.get("failover-state")
        epoch = int(fields["config-epoch"])
        if stage in _AFTER_PROMOTION:
            epoch -= 1  # This Sentinel already has the new epoch, but still names the old primary.
        return cls(
            epoch=epoch,
            is_being_replaced=stage in _BEFORE_PROMOTION + _AFTER_PROMOTION,
            is_up={"s_down", "o_down"}.isdisjoint(fields["flags"].split(",")),
            address=(fields["ip"], int(fields["port"])),
        )


@implementer(IStreamClientEndpoint)
class SentinelEndpoint:
    """A client endpoint that connects to whichever server the Sentinels report as the primary.

    txredisapi's ``Sentinel`` class is not used because it hides their errors, and gives up permanently after a rejected
    login.

    Args:
        sentinels: The endpoint of each Sentinel, by its address.
        endpoint: Creates the endpoint for the primary's host and port.
        login: The credentials for the Sentinels.
    """

    def __init__(
        self,
        sentinels: Mapping[str, IStreamClientEndpoint],
        service: str,
        endpoint: EndpointFactory,
        login: RedisCredentials,
        clock: IReactorTime,
    ) -> None:
        self._service = service
        self._endpoint = endpoint
        self._login = attrs.evolve(login, inspect=True)  # INFO reveals a failed handshake or a missing password.
        self._clock = clock
        self._sentinels = {name: self._create_connection(name, sentinel) for name, sentinel in sentinels.items()}
        self._reports: dict[str, _Report] = {}
        self._errors: dict[str, str] = {}
        self._queries_in_flight: set[str] = set()
        self._clients: dict[Any, Address] = {}
        """The protocols that this endpoint has connected, and the server of each."""
        self._poll_loop = LoopingCall(self._poll)
        self._poll_loop.clock = clock

    def _create_connection(self, name: str, endpoint: IStreamClientEndpoint) -> RedisConnection:
        return RedisConnection(
            endpoint,
            self._login,
            OutageLog(f"Sentinel {name}"),
            self._clock,
            up=lambda protocol: self._poll(),
            down=partial(self._discard_report, name),
            answers=True,
        )

    def start(self) -> None:
        """Start polling the Sentinels."""
        for connection in self._sentinels.values():
            connection.start()
        self._poll_loop.start(POLL_INTERVAL_S, now=False)

    def stop(self) -> Deferred[Any]:
        """Disconnect from the Sentinels."""
        if self._poll_loop.running:
            self._poll_loop.stop()
        return gatherResults([connection.stop() for connection in self._sentinels.values()])

    def connect(self, protocolFactory: Any) -> Deferred[Any]:  # noqa: N803 - Twisted's name
        """Connect to the primary. The connection is aborted as soon as the Sentinels start to replace that server."""
        return Deferred.fromCoroutine(self._connect(protocolFactory))

    async def _connect(self, factory: Any) -> Any:
        deadline = self._clock.seconds() + self._login.timeout_s
        while not self._reports:
            errors = {name: sentinel.error or self._errors.get(name) for name, sentinel in self._sentinels.items()}
            if all(errors.values()) or self._clock.seconds() >= deadline:
                raise MasterNotFoundError("; ".join(_describe_error(name, errors[name]) for name in sorted(errors)))
            await deferLater(self._clock, POLL_INTERVAL_S)

        report = max(self._reports.values())
        if report.is_being_replaced:
            raise MasterNotFoundError(f"the Sentinels are replacing the primary of {self._service}")
        if not report.is_up:
            raise MasterNotFoundError(f"the primary of {self._service} is down")

        connecting = self._endpoint(*report.address).connect(factory)
        protocol = await limit_attempt(connecting, self._login.timeout_s, self._clock)
        self._clients[protocol] = report.address
        return protocol

    def _poll(self) -> None:
        for name, connection in self._sentinels.items():
            if connection.protocol is not None and name not in self._queries_in_flight:
                self._queries_in_flight.add(name)
                connection.execute("SENTINEL", "MASTER", self._service).addBoth(self._reply_received, name)

    def _reply_received(self, reply: list[bytes] | Failure, name: str) -> None:
        self._queries_in_flight.discard(name)
        if isinstance(reply, Failure):
            reply.trap(RedisError)
            self._errors[name] = describe_login_failure(reply, self._login)
            self._discard_report(name)
            return

        self._reports[name] = _Report.parse(reply)
        newest = max(self._reports.values())
        # Sentinels that agree about the primary may still know it under different addresses.
        current = {report.address for report in self._reports.values() if report.epoch == newest.epoch}
        for protocol, address in list(self._clients.items()):
            if not protocol.connected:
                del self._clients[protocol]
            elif newest.is_being_replaced or address not in current:
                protocol.transport.abortConnection()

    def _discard_report(self, name: str) -> None:
        self._reports.pop(name, None)


def _describe_error(sentinel: str, error: str | None) -> str:
    reason = error or "no answer"
    hint = "; check redis.sentinel_password" if reason.startswith(("NOAUTH", "WRONGPASS")) else ""
    return f"Sentinel {sentinel}: {reason}{hint}"
