"""Lets nodes discover each other through a service registry."""

from __future__ import annotations

import math
import os
import socket
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, Protocol
from urllib.parse import urlsplit

from twisted.internet.task import deferLater
from zope.interface import implementer

from relay.bridges.registries.base import Instance, Poller, ServiceCatalog, servers_of
from relay.config.addresses import format_host_port
from relay.config.registry import Registry
from relay.errors import Unavailable
from relay.interfaces import IRegistry
from relay.util.reactor_interface import IReactor
from relay.util.threads import LOOKUPS

RENEWALS: Final = 4
"""The number of renewals per ``ttl_s``. There are several, so that one failure does not end the registration."""
CHANGES_POLL_S: Final = 0.25
"""The interval at which the node checks whether its entry has to change."""


class NodeState(Protocol):
    """What a node's entry tells load balancers."""

    def is_draining(self) -> bool:
        """Return whether the node should get no new clients."""

    def client_addresses(self, host: str) -> dict[str, tuple[str, ...]]:
        """Return the URLs for clients by protocol, for a node that registers under the address ``host``."""


@implementer(IRegistry)
class CatalogNodeDiscovery:
    """Implements ``IRegistry`` by registering nodes as instances of ``service`` in a ``ServiceCatalog``.

    The catalog's owner is responsible for deregistering this node.
    """

    def __init__(
        self, section: Registry, catalog: ServiceCatalog, service: str, state: NodeState, reactor: IReactor
    ) -> None:
        self._section = section
        self._catalog = catalog
        self._service = service
        self._reactor = reactor
        self._state = state
        self._host = section.host
        self._entry: Instance | None = None  # as it was last sent
        self._renew_at_s = -math.inf
        self._pollers: list[Poller] = []

    def start(self, port: int, found: Callable[[Iterable[str]], object]) -> None:
        """Poll for node addresses, passing them to ``found``. Also register this node, unless ``port`` is 0."""
        section = self._section
        self._pollers = [Poller("looking for nodes", partial(self._poll, found), section.look_s, self._reactor)]
        if port:
            self._pollers.append(
                Poller("registering this node", partial(self._register, port), CHANGES_POLL_S, self._reactor)
            )
        for poller in self._pollers:
            poller.start()

    def stop(self) -> None:
        """Stop polling and renewing."""
        for poller in self._pollers:
            poller.stop()

    async def _poll(self, on_addresses: Callable[[Iterable[str]], object]) -> None:
        instances = await self._catalog.instances(self._service, self._section.port_name)
        on_addresses([instance.address for instance in instances[: self._section.instances_max]])

    async def _register(self, port: int) -> None:
        """Wait until the entry has changed or is due for renewal, and send it."""
        section = self._section
        reactor = self._reactor
        while reactor.seconds() < self._renew_at_s and self._entry in (None, self._describe(port)):
            await deferLater(reactor, CHANGES_POLL_S)

        # Both are set before the request, so that a failed one is not repeated before the next renewal.
        self._renew_at_s = reactor.seconds() + section.ttl_s / RENEWALS
        if not self._host:
            server = servers_of(section, os.environ)[0]
            self._host = await LOOKUPS.run(reactor, find_local_address, server)
        self._entry = self._describe(port)
        await self._catalog.register(self._service, self._entry)

    def _describe(self, port: int) -> Instance:
        section = self._section
        return Instance(
            format_host_port(self._host, port),
            section.weight,
            section.zone,
            section.region,
            draining=self._state.is_draining(),
            environment=section.environment,
            clients=self._state.client_addresses(self._host) or None,
        )


def find_local_address(server: str) -> str:
    """Return the local address that this host uses to reach ``server``, which is a URL or ``HOST:PORT``.

    It sends no packets, but may block on a DNS lookup. Raises ``Unavailable``.
    """
    parts = urlsplit(server if "//" in server else f"//{server}")
    try:
        candidates = socket.getaddrinfo(parts.hostname, parts.port or 443, type=socket.SOCK_DGRAM)
        family, kind, _, _, address = min(candidates, key=lambda candidate: candidate[0] != socket.AF_INET)
        with socket.socket(family, kind) as probe:
            probe.connect(address)
            return str(probe.getsockname()[0])
    except OSError as error:
        raise Unavailable(f"cannot find this node's address towards {server} ({error}): set registry.host") from None
