"""What the module of a broker provides, and the records that pass through it."""
# ruff: noqa: N805 - interfaces have no self

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from importlib import import_module
from typing import Any, Final

import attrs
import msgspec
from zope.interface import Interface

from relay.config.addresses import host_and_port
from relay.config.bridges import Broker

IDLE_S: Final = 1.0
"""The longest that ``IReader.read`` waits when there is nothing."""
ALL: Final = 0
"""On a bus, the number that all nodes hear."""
ORIGIN: Final = "relay-origin"
"""The header with the ``group`` of who has written a record."""
ID: Final = "relay-id"
"""The header with a record's id, the same in every attempt."""
CONTENT_TYPE: Final = "content-type"


class BrokerError(Exception):
    """The connection is of no more use; what was under way may have arrived or not."""


class BrokerRecord(msgspec.Struct, array_like=True):
    """A message of a broker. ``id``: the same when it comes again, '' where the broker has none. ``place``: what its
    reader knows it by. Outboxes store it as MessagePack, so fields are added at the end."""

    topic: str
    value: bytes
    key: str = ""
    headers: dict[str, str] = {}
    id: str = ""
    retained: bool = False
    place: Any = None


@attrs.frozen
class RecordRejection:
    """A broker does not take a record. ``final``: it never will, whatever an operator mends."""

    why: str
    final: bool = False


@attrs.frozen
class ConnectionParams:
    """What a connection is made with. ``name``: of the route, or the bus; ``node``: the same at each start of this
    node, and no other's; ``several``: other nodes have the same routes; ``attempt``: connections before this one."""

    reactor: Any
    broker: Broker
    name: str
    node: str
    several: bool = False
    attempt: int = 0

    @property
    def shared_name(self) -> str:
        """What the nodes' route is called in the broker."""
        return f"{self.broker.group}-{self.name}"

    @property
    def own_name(self) -> str:
        """What this node's is."""
        return f"{self.shared_name}-{self.node}"

    @property
    def server(self) -> tuple[str, int]:
        """Host and port of the one whose turn it is."""
        return host_and_port(self.broker.servers[self.attempt % len(self.broker.servers)])


class IBrokerConnection(Interface):
    """One connection to a broker. Its methods are awaited one at a time, and fail with ``BrokerError``."""

    def open() -> Awaitable[None]:
        """Connect, and make what is needed in the broker."""

    def close() -> Awaitable[None]:
        """The end, in whatever state; it does not fail."""


class IReader(IBrokerConnection):
    """``Reader(site, source)``. Promise: what was read and is not ``done`` comes again, on this node or another, where
    the broker keeps anything."""

    def read() -> Awaitable[list[BrokerRecord]]:
        """The next records, at most ``batch_max``; none after ``IDLE_S``."""

    def done(records: Sequence[BrokerRecord]) -> Awaitable[None]:
        """All that the last ``read`` gave need not come again."""


class IWriter(IBrokerConnection):
    """``Writer(site, route)``. Promise: records of one topic and key are stored in their order."""

    def write(records: Sequence[BrokerRecord]) -> Awaitable[list[RecordRejection | None]]:
        """For each, None when the broker has confirmed it. Without records it only fails if the connection is lost."""


class IBus(IBrokerConnection):
    """``Bus(site, number, heard)``: ``heard(packet)`` gets what is said to ``number`` or to ``ALL``. Packets may be
    lost or doubled; those of one sender mostly keep their order."""

    def say(to: int, packet: bytes) -> None:
        """Send at most ``links.PACKET_BYTES_MAX``, between ``open`` and ``close``; it does not fail."""

    def check() -> None:
        """Raises ``BrokerError`` when the connection is known to be lost."""


Heard = Callable[[bytes], None]


@attrs.frozen
class BrokerType:
    """A broker: what has to be installed for it, by which extra, and how it writes names."""

    needs: str
    extra: str
    separator: str = "."
    forbidden: str = ""


KINDS: Final = {
    "kafka": BrokerType("confluent_kafka", "kafka"),
    "nats": BrokerType("twisted", "", ".", " *>"),
    "rabbitmq": BrokerType("pika", "rabbitmq"),
    "mqtt": BrokerType("paho", "mqtt-bridge", "/", "+#"),
    "redis": BrokerType("txredisapi", "redis"),
}


def module_of(kind: str) -> Any:
    """The module of a broker, loaded with its library when it is wanted first."""
    return import_module(f"relay.bridges.brokers.{kind}")
