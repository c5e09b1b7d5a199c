"""Implements procedures by forwarding each call to an instance of an external service.

A call is retried on another instance only if it certainly did not reach the first instance. A call that was sent but
not answered fails with ``provider_lost`` and the outcome ``unknown``.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Any, Final, Protocol
from urllib.parse import quote

from twisted.internet.defer import CancelledError, Deferred, DeferredList
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay import errors
from relay.bridges.outbox.fair_share import FairShare, client_of
from relay.bridges.registries.base import Poller, ServiceDirectory
from relay.bridges.services.balancer import InstanceBalancer, InstanceState
from relay.config.registry import OutsideService, Registry
from relay.core.sessions.session import Session
from relay.interfaces import ILocalProvider, IResponder
from relay.wire import kinds
from relay.wire.message import Message

log = Logger()

ATTEMPTS_MAX: Final = 3
"""Maximum number of instances to try for one call."""
OUTCOMES: Final = ("answered", "failed", "lost", "refused")
"""The labels under which calls are counted.

- ``answered``: The call succeeded.
- ``failed``: It received an error response.
- ``lost``: It was sent, but received no response.
- ``refused``: It was never sent.
"""
_TRACE: Final = ((b"traceparent", kinds.TRACEPARENT), (b"tracestate", kinds.TRACESTATE))


class InstanceUnreachable(Exception):
    """The instance did not receive any part of the call."""


class ServiceClient(Protocol):
    """The protocol-specific client for a service's instances."""

    async def call(self, address: str, path: str, headers: dict[bytes, bytes], message: Message) -> tuple[bytes, int]:
        """Return the body and codec of the response. Raises ``InstanceUnreachable`` or ``RelayError``."""

    async def is_healthy(self, address: str, path: str) -> bool:
        """Return whether the instance passes the health check at ``path``."""

    def retain(self, addresses: Container[str]) -> None:
        """Keep only the connections to ``addresses``. Other connections may close once their calls have finished."""

    async def close(self) -> None:
        """Close all connections."""


@implementer(ILocalProvider)
class ServiceProvider:
    """Discovers, health-checks and calls the instances of one service. ``outcomes`` counts calls by result."""

    def __init__(
        self,
        service: OutsideService,
        registry: Registry,
        catalog: ServiceDirectory,
        client: ServiceClient,
        clock: IReactorTime,
    ) -> None:
        self.name = service.name
        self.instances = InstanceBalancer(registry.zone, registry.region)
        self.outcomes = dict.fromkeys(OUTCOMES, 0)
        self._service = service
        self._registry = registry
        self._catalog = catalog
        self._client = client
        self._clock = clock
        self._paths = {procedure.name: procedure.path for procedure in service.procedures}
        self._in_flight: set[Deferred[Any]] = set()
        self._shares = FairShare(service.client_percent)
        self._pollers = (
            Poller(f"looking for the service {self.name}", self._refresh, registry.look_s, clock),
            Poller(f"checking the service {self.name}", self._check_all, registry.look_s, clock),
        )

    def start(self) -> None:
        """Start discovery and health checks."""
        for poller in self._pollers:
            poller.start()

    async def stop(self) -> None:
        """Stop polling, cancel the calls in flight and close all connections."""
        for poller in self._pollers:
            poller.stop()
        for call in list(self._in_flight):
            call.cancel()
        await self._client.close()

    # --- ILocalProvider -----------------------------------------------------------------------------------------------

    def pull(self, session: Session, message: Message, answer: IResponder) -> None:
        """Forward a call to an instance and relay its response."""
        try:
            call = self._start_call(session, message)
        except errors.RelayError as error:
            answer.fail(error)
            return
        answer.on_cancel = call.cancel
        call.addCallbacks(lambda response: answer.reply(*response), lambda failure: answer.fail(_error_of(failure)))

    def push(self, session: Session, message: Message) -> None:
        """Forward a one-way message to an instance. The response is counted in the metrics, and then discarded."""
        self._start_call(session, message).addErrback(_error_of)

    def _start_call(self, session: Session, message: Message) -> Deferred[tuple[bytes, int]]:
        if len(self._in_flight) >= self._service.calls_max:
            self.outcomes["refused"] += 1
            raise errors.Full(f"{len(self._in_flight)} calls to the service {self.name} are in flight (its calls_max)")
        client = client_of(session.user, session.id)
        if self._shares.is_used_up(client, self._service.calls_max):
            self.outcomes["refused"] += 1
            raise errors.Full(f"the caller has too many calls to {self.name} in flight (its client_percent)")

        call = Deferred.fromCoroutine(self._call(_caller_headers(session, message), message))
        self._in_flight.add(call)
        self._shares.add(client, 1)

        def ended(result: Any) -> Any:
            self._in_flight.discard(call)
            self._shares.add(client, -1)
            return result

        return call.addBoth(ended)

    async def _call(self, headers: dict[bytes, bytes], message: Message) -> tuple[bytes, int]:
        tried: list[InstanceState] = []
        while len(tried) < ATTEMPTS_MAX:
            state = self.instances.choose(tried)
            if state is None:
                break
            tried.append(state)
            try:
                response = await self._client.call(state.instance.address, self._paths[message.name], headers, message)
            except InstanceUnreachable as error:
                self._set_health(state, healthy=False, reason=str(error))
                continue
            except errors.RelayError as error:
                self.outcomes["lost" if isinstance(error, errors.ProviderLost) else "failed"] += 1
                raise
            self.outcomes["answered"] += 1
            return response

        self.outcomes["refused"] += 1
        raise errors.NoProvider(f"the service {self.name} has no healthy instance")

    # --- discovery and health checks ----------------------------------------------------------------------------------

    async def _refresh(self) -> None:
        """Refresh the instances from the registry. If that fails, the current ones stay in use."""
        instances = await self._catalog.instances(self.name, self._service.port_name)
        old_addresses = set(self.instances.by_address)
        self.instances.update(instances[: self._registry.instances_max])
        self._client.retain(self.instances.by_address)
        await self._check_health(
            [state for address, state in self.instances.by_address.items() if address not in old_addresses]
        )

    async def _check_all(self) -> None:
        await self._check_health(list(self.instances.by_address.values()))

    async def _check_health(self, instances: list[InstanceState]) -> None:
        path = self._service.health

        async def check(state: InstanceState) -> None:
            if not path:
                state.healthy = True  # without a health check, the next call is the test
                return
            health_check = Deferred.fromCoroutine(self._client.is_healthy(state.instance.address, path))
            health_check.addTimeout(self._registry.timeout_s, self._clock, lambda result, _: result is True)
            self._set_health(state, await health_check, f"{path} failed its health check")

        await DeferredList([Deferred.fromCoroutine(check(state)) for state in instances], consumeErrors=True)

    def _set_health(self, state: InstanceState, healthy: bool, reason: str) -> None:
        if state.healthy and not healthy:
            log.warn(
                "service {name}: {at} gets no calls for now: {why}",
                name=self.name,
                at=state.instance.address,
                why=reason,
            )
        state.healthy = healthy


def _caller_headers(session: Session, message: Message) -> dict[bytes, bytes]:
    """Build the headers that identify the caller and the trace.

    The realm, user and session are percent-encoded, because they may contain any character.
    """
    identity = {b"relay-realm": session.realm.name, b"relay-user": session.user, b"relay-session": session.id}
    headers = {name: quote(value, safe="@:").encode() for name, value in identity.items()}
    for name, field in _TRACE:
        value = message.get(field)
        if value and value.isascii() and value.isprintable():
            headers[name] = value.strip().encode()
    return headers


def _error_of(failure: Failure) -> errors.RelayError:
    if isinstance(failure.value, errors.RelayError):
        return failure.value
    if failure.check(CancelledError):
        return errors.ProviderLost("the call was cancelled")
    log.failure("calling a service", failure)
    return errors.InternalError()
