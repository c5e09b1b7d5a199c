"""What relay wants of a registry, and the loop that asks for it again and again."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from typing import Annotated, Any, Final, Protocol

import msgspec
from msgspec import Meta
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay.config.addresses import host_and_port, written
from relay.errors import Unavailable
from relay.util.log_throttle import LogThrottle

log = Logger(namespace="relay.bridges.registries.catalog")

REPEAT_S: Final = 60.0
WEIGHT_MAX: Final = 1_000_000
_HOST: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,252}|[0-9A-Fa-f:.]{2,45}")


class Instance(msgspec.Struct, frozen=True, omit_defaults=True):
    """One process of a service, at ``HOST:PORT``. ``draining``: it ends its calls and wants no new ones."""

    address: str
    weight: int = 1
    zone: str = ""
    region: str = ""
    draining: bool = False


class ServiceCatalog(Protocol):
    """Each call raises ``Unavailable`` with a sentence, and may be made again."""

    async def instances(self, service: str, port_name: str) -> list[Instance]:
        """Those that the registry takes to be alive. Entries that cannot be read are left out."""

    async def register(self, service: str, instance: Instance) -> None:
        """Have it there for ``ttl_s`` from now, whether it is or not. A node registers one instance."""

    async def withdraw(self) -> None:
        """Take it out at once, if it was registered."""

    async def close(self) -> None:
        """End all connections."""


class KeyValueCatalog(ServiceCatalog, Protocol):
    """One that holds values, too."""

    async def read(self, key: str) -> bytes | None:
        """None: there is no such key."""


class _Entry(msgspec.Struct, frozen=True):
    """``Addr`` is what gRPC's resolver for etcd reads; ``port`` beside ``address`` what Curator writes."""

    address: str = ""
    addr: str = msgspec.field(name="Addr", default="")
    port: int | None = None
    weight: Annotated[int, Meta(ge=0, le=WEIGHT_MAX)] = 1
    zone: str = ""
    region: str = ""
    draining: bool = False


def instance_at(host: str, port: int, **more: Any) -> Instance | None:
    """None for what is no address: others write it, and it becomes part of URLs."""
    if not _HOST.fullmatch(host) or not 0 < port < 65_536:
        return None
    return Instance(written(host, port), **more)


def instance_in(value: bytes) -> Instance | None:
    """Of a key or a node: JSON, or ``HOST:PORT`` alone."""
    try:
        entry = msgspec.json.decode(value, type=_Entry) if value.lstrip()[:1] == b"{" else _Entry(value.decode())
        host, port = host_and_port(entry.address or entry.addr) if entry.port is None else (entry.address, entry.port)
    except (ValueError, msgspec.MsgspecError, RecursionError):
        return None
    return instance_at(host, port, weight=entry.weight, zone=entry.zone, region=entry.region, draining=entry.draining)


class Poller:
    """Calls ``step`` every ``every_s``, never twice at once. ``what`` it does, for the log: "looking for nodes"."""

    def __init__(self, what: str, step: Callable[[], Awaitable[object]], every_s: float, clock: Any) -> None:
        # Any: IReactorTime
        self._what = what
        self._step = step
        self._every_s = every_s
        self._clock = clock
        self._seldom = LogThrottle(clock, REPEAT_S)
        self._running: Deferred[None] | None = None
        self._stopped = False

    def start(self) -> None:
        """The first time at once."""
        self._running = Deferred.fromCoroutine(self._run())
        self._running.addErrback(lambda failure: failure.trap(CancelledError))

    def stop(self) -> None:
        """Also a step that is under way."""
        self._stopped = True
        if self._running is not None:
            self._running.cancel()

    async def _run(self) -> None:
        said = False
        while not self._stopped:
            try:
                await self._step()
            except Unavailable as error:
                if not self._stopped and self._seldom.due("") is not None:
                    said = True
                    log.warn("{what} fails, and is tried again: {error}", what=self._what, error=str(error))
            except CancelledError:
                raise
            except Exception:  # noqa: BLE001 - a mistake in one step must not end the looking for good
                log.failure("{what} met an error", what=self._what)
            else:
                if said:
                    said = False
                    log.info("{what} works again", what=self._what)
            if not self._stopped:
                await deferLater(self._clock, self._every_s)
