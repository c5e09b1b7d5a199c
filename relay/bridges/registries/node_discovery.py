"""Nodes find each other in a registry: :class:`relay.interfaces.IRegistry` over a ``ServiceCatalog``."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final
from urllib.parse import urlsplit

from twisted.internet.threads import deferToThreadPool
from zope.interface import implementer

from relay.bridges.registries.base import Instance, Poller, ServiceCatalog
from relay.config.addresses import written
from relay.config.registry import Registry
from relay.errors import Unavailable
from relay.interfaces import IRegistry

RENEWALS: Final = 4
"""In ``ttl_s``: some may fail."""


@implementer(IRegistry)
class CatalogNodeDiscovery:
    """They are the instances of ``service``. Who owns the catalog withdraws this one."""

    def __init__(
        self, section: Registry, catalog: ServiceCatalog, service: str, reactor: Any
    ) -> None:
        self._section = section
        self._catalog = catalog
        self._service = service
        self._reactor = reactor
        self._host = section.host
        self._loops: list[Poller] = []

    def start(self, port: int, found: Callable[[Iterable[str]], object]) -> None:
        """See the interface."""
        section = self._section
        self._loops = [Poller("looking for nodes", partial(self._look, found), section.look_s, self._reactor)]
        if port:
            every_s = section.ttl_s / RENEWALS
            self._loops.append(Poller("registering this node", partial(self._register, port), every_s, self._reactor))
        for each in self._loops:
            each.start()

    def stop(self) -> None:
        """See the interface."""
        for each in self._loops:
            each.stop()

    async def _look(self, found: Callable[[Iterable[str]], object]) -> None:
        instances = await self._catalog.instances(self._service, self._section.port_name)
        found([each.address for each in instances[: self._section.instances_max]])

    async def _register(self, port: int) -> None:
        section, reactor = self._section, self._reactor
        if not self._host:
            self._host = await deferToThreadPool(reactor, reactor.getThreadPool(), own_host, section.addresses[0])
        own = Instance(written(self._host, port), zone=section.zone, region=section.region)
        await self._catalog.register(self._service, own)


def own_host(server: str) -> str:
    """The address from which this machine reaches ``server``, a URL or ``HOST:PORT``. Nothing is sent; blocks for a
    name. Raises ``Unavailable``."""
    parts = urlsplit(server if "//" in server else f"//{server}")
    try:
        found = socket.getaddrinfo(parts.hostname, parts.port or 443, type=socket.SOCK_DGRAM)
        family, kind, _, _, address = min(found, key=lambda each: each[0] != socket.AF_INET)
        with socket.socket(family, kind) as probe:
            probe.connect(address)
            return str(probe.getsockname()[0])
    except OSError as error:
        raise Unavailable(f"this node's address towards {server} is not known ({error}): set registry.host") from None
