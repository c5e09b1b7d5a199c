"""The interface to service registries, and the loop that polls them."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Annotated, Any, Final, Protocol, runtime_checkable

import msgspec
from msgspec import Meta
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay.config.addresses import format_host_port, host_and_port
from relay.config.registry import Registry
from relay.errors import Unavailable
from relay.util.log_throttle import LogThrottle
from relay.wire.hosts import bracket_host

log = Logger()

REPEAT_S: Final = 60.0
WEIGHT_MAX: Final = 1_000_000
METADATA_CHARS_MAX: Final = 512
"""The length of a metadata value above which Consul refuses the whole entry."""
_HOST: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,252}|[0-9A-Fa-f:.]{2,45}")


class Instance(msgspec.Struct, frozen=True, omit_defaults=True):
    """One instance of a service, at ``HOST:PORT``.

    A ``draining`` instance finishes its current calls, but should not be sent new ones. ``clients`` has the URLs
    of a relay node's listeners by protocol. relay writes them for load balancers, and does not read them.
    """

    address: str
    weight: int = 1
    zone: str = ""
    region: str = ""
    draining: bool = False
    environment: str = ""
    clients: dict[str, tuple[str, ...]] | None = None


class Record(msgspec.Struct, frozen=True):
    """A registry entry whose contents the application defines.

    etcd and ZooKeeper store only ``value``. The other registries store ``address``, ``weight`` and ``metadata``
    instead, so code that should work with every registry must fill in ``value`` as well as those three.

    Attributes:
        id: Distinguishes the entry from the others of its service. It is empty in entries that were read from a
            registry.
    """

    id: str = ""
    address: str = ""
    weight: int = 1
    value: bytes = b""
    metadata: dict[str, str] = {}


class ServiceDirectory(Protocol):
    """A source of service instances."""

    async def instances(self, service: str, port_name: str) -> list[Instance]:
        """List the instances that the registry considers alive, skipping invalid entries. Raises ``Unavailable``."""


class ServiceCatalog(ServiceDirectory, Protocol):
    """A service registry. Every method may raise ``Unavailable`` and is safe to retry."""

    async def register(self, service: str, instance: Instance) -> None:
        """Register ``instance``, or renew its registration, for ``ttl_s`` seconds.

        A node registers only one instance.
        """

    async def withdraw(self) -> None:
        """Deregister this node's instance immediately, if it is registered."""

    async def close(self) -> None:
        """Close all connections."""


class KeyValueCatalog(ServiceCatalog, Protocol):
    """A registry that is also a key-value store."""

    async def read(self, key: str) -> bytes | None:
        """Return the value of ``key``, or None if it does not exist."""


class VersionedKey(msgspec.Struct, frozen=True):
    """A key of a registry. ``suffix`` is the part of its name after the prefix that was asked for."""

    suffix: str
    value: bytes
    version: int
    flags: int = 0


@runtime_checkable
class DocumentCatalog(KeyValueCatalog, Protocol):
    """A key-value store whose keys can be listed and changed."""

    async def read_prefix(self, prefix: str) -> list[VersionedKey]:
        """Return all keys that start with ``prefix``, which ends with a slash."""

    async def read_versioned(self, key: str) -> VersionedKey | None:
        """Return ``key`` with its version, or None if it does not exist. Its ``suffix`` is empty."""

    async def replace(self, key: str, value: bytes | None, version: int, flags: int = 0) -> bool:
        """Set ``key``, or delete it if ``value`` is None, and return True. If it is not at ``version``, return False.

        A key that does not exist is at version 0. In Consul it gets ``flags``, while an existing key keeps its own.
        """


@runtime_checkable
class RecordCatalog(ServiceCatalog, Protocol):
    """A registry that can also hold entries in another application's format."""

    async def records(self, service: str) -> list[Record]:
        """List the entries of ``service`` that the registry considers alive."""

    async def register_record(self, service: str, record: Record) -> None:
        """Register, update or renew ``record`` for ``ttl_s`` seconds.

        A node has only one registration, so use either this method or ``register``.
        """

    async def instances(self, service: str, port_name: str) -> list[Instance]:
        return to_instances(await self.records(service))

    async def register(self, service: str, instance: Instance) -> None:
        await self.register_record(service, record_of(instance))


class _Entry(msgspec.Struct, frozen=True):
    """The JSON value of a registry entry.

    gRPC's etcd resolver stores the address in ``Addr``. Apache Curator stores it in ``address`` and ``port``.
    """

    address: str = ""
    addr: str = msgspec.field(name="Addr", default="")
    port: int | None = None
    weight: Annotated[int, Meta(ge=0, le=WEIGHT_MAX)] = 1
    zone: str = ""
    region: str = ""
    draining: bool = False


def servers_of(section: Registry, environment: Mapping[str, str]) -> tuple[str, ...]:
    """Return the addresses of the registry's servers.

    In a Kubernetes pod, the default is the API server's address from the environment variables. That is the only
    address for which Kubernetes guarantees a valid certificate.
    """
    host = environment.get("KUBERNETES_SERVICE_HOST")
    if section.kind != "kubernetes" or section.servers or not host:
        return section.addresses
    return (f"https://{bracket_host(host)}:{environment.get('KUBERNETES_SERVICE_PORT') or 443}",)


def instance_at(host: str, port: int, **details: Any) -> Instance | None:
    """Create an ``Instance``, or return None for an invalid address.

    The address must be validated because it comes from an untrusted source and is later used in URLs.
    """
    if not _HOST.fullmatch(host) or not 0 < port < 65_536:
        return None
    return Instance(format_host_port(host, port), **details)


def parse_instance(value: bytes) -> Instance | None:
    """Parse a registered value, which is JSON or a bare ``HOST:PORT``. Return None if it is invalid."""
    try:
        is_json = value.lstrip().startswith(b"{")
        entry = msgspec.json.decode(value, type=_Entry) if is_json else _Entry(value.decode())
        if entry.port is None:
            host, port = host_and_port(entry.address or entry.addr)
        else:
            host = entry.address
            port = entry.port
    except ValueError, msgspec.MsgspecError, RecursionError:
        return None
    return instance_at(host, port, weight=entry.weight, zone=entry.zone, region=entry.region, draining=entry.draining)


def record_at(host: str, port: int, weight: int, metadata: dict[str, str] | None) -> Record | None:
    """Create a ``Record`` from a registry's response, or return None for an invalid address."""
    instance = instance_at(host, port)
    if instance is None:
        return None
    return Record(address=instance.address, weight=max(0, min(WEIGHT_MAX, weight)), metadata=metadata or {})


def record_of(instance: Instance) -> Record:
    """Convert an instance to a ``Record`` that every kind of registry can store."""
    fields = {
        "zone": instance.zone,
        "region": instance.region,
        "environment": instance.environment,
        "draining": "true" if instance.draining else "",
    }
    for protocol, urls in (instance.clients or {}).items():
        fields[f"clients_{re.sub(r'[^A-Za-z0-9_-]', '_', protocol)}"] = _join_within_limit(urls)
    metadata = {key: value for key, value in fields.items() if value}
    return Record(
        id=instance.address,
        address=instance.address,
        weight=instance.weight,
        value=msgspec.json.encode(instance),
        metadata=metadata,
    )


def _join_within_limit(urls: Iterable[str]) -> str:
    """Join as many URLs with commas as fit into a metadata value."""
    text = ",".join(urls)
    while len(text.encode()) > METADATA_CHARS_MAX:
        text = text.rpartition(",")[0]
    return text


def to_instances(records: Iterable[Record]) -> list[Instance]:
    """Convert entries that were read from a registry to instances, skipping invalid ones."""

    def convert(record: Record) -> Instance | None:
        if not record.address:
            return parse_instance(record.value)
        return Instance(
            record.address,
            record.weight,
            zone=record.metadata.get("zone", ""),
            region=record.metadata.get("region", ""),
            draining=record.metadata.get("draining") == "true",
        )

    return [instance for instance in map(convert, records) if instance]


class SkippedEntries:
    """Logs once for each service that some of its entries cannot be read."""

    def __init__(self) -> None:
        self._services: set[str] = set()

    def report(self, service: str, failures: Sequence[Unavailable], entry_count: int) -> None:
        """Record the outcome of reading a service's entries.

        If none could be read, the cause is probably not in the entries. The first failure is then raised, which keeps
        the known instances in use.
        """
        if not failures:
            self._services.discard(service)
        elif len(failures) == entry_count:
            raise failures[0]
        elif service not in self._services:
            self._services.add(service)
            log.warn("an entry of {service} is skipped: {error}", service=service, error=str(failures[0]))


class Poller:
    """Calls ``step`` repeatedly, waiting ``every_s`` between calls. ``description`` names it in log messages."""

    def __init__(
        self, description: str, step: Callable[[], Awaitable[object]], every_s: float, clock: IReactorTime
    ) -> None:
        self._description = description
        self._step = step
        self._every_s = every_s
        self._clock = clock
        self._log_throttle = LogThrottle(clock, REPEAT_S)
        self._running: Deferred[None] | None = None
        self._stopped = False

    def start(self) -> None:
        """Start polling, with the first step immediately."""
        self._running = Deferred.fromCoroutine(self._run())
        self._running.addErrback(lambda failure: failure.trap(CancelledError))

    def stop(self) -> None:
        """Stop polling and cancel any running step."""
        self._stopped = True
        if self._running is not None:
            self._running.cancel()

    async def _run(self) -> None:
        has_warned = False
        while not self._stopped:
            try:
                await self._step()
            except Unavailable as error:
                if not self._stopped and self._log_throttle.check("") is not None:
                    has_warned = True
                    log.warn("{what} failed and will be retried: {error}", what=self._description, error=str(error))
            except Exception as error:
                if self._stopped and isinstance(error, CancelledError):
                    raise
                # Neither a bug nor a stray cancellation in one step may stop the polling.
                log.failure("unexpected error while {what}", what=self._description)
            else:
                if has_warned:
                    has_warned = False
                    log.info("{what} works again", what=self._description)
            if not self._stopped:
                await deferLater(self._clock, self._every_s)
