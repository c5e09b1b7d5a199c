"""The interfaces that each broker module implements, and the record types that they exchange.

In the constructors described below, the argument ``params`` is a ``ConnectionParams``.
"""
# ruff: noqa: N805 - interfaces have no self

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from importlib import import_module
from typing import Any, Final, Literal, NamedTuple, Protocol

import attrs
import msgspec
from twisted.internet.defer import Deferred
from zope.interface import Attribute, Interface

from relay.config.addresses import host_and_port
from relay.config.bridges import Broker
from relay.util.reactor_interface import IReactor

IDLE_S: Final = 1.0
"""Maximum time that ``IReader.read`` waits for a record."""
ALL: Final = 0
"""The broadcast address on a bus."""
ORIGIN: Final = "relay-origin"
"""The header that identifies the bridge that wrote a record. Its value is the bridge's ``group`` setting."""
ID: Final = "relay-id"
"""The header that carries a record's ID, which stays the same across retries."""
CONTENT_TYPE: Final = "content-type"

Binding = tuple[str, str]
"""The ``exchange`` and ``topic`` of a source."""


class BrokerError(Exception):
    """The broker connection has failed. Records in flight may or may not have arrived."""


class BrokerRecord(msgspec.Struct, array_like=True):
    """A message read from or written to a broker.

    Outboxes store it as a MessagePack array, so add new fields at the end.

    Attributes:
        id: An ID that stays the same on redelivery, or "" if the broker provides none.
        ack_handle: A value that the reader needs in order to acknowledge the record, such as an offset or a delivery
            tag.
    """

    topic: str
    value: bytes
    key: str = ""
    headers: dict[str, str] = {}
    id: str = ""
    retained: bool = False
    ack_handle: Any = None


class UnreadableRecord(BrokerRecord):
    """What could be read of a malformed message. A source treats it as a permanent failure, for ``reason``."""

    reason: str = ""


@attrs.frozen
class RecordRejection:
    """The broker's rejection of a record.

    Attributes:
        is_permanent: Whether the rejection is permanent, so that neither a retry nor an operator's action can help.
        is_for_batch: Whether the broker rejected the write as a whole. If the write had several records, another record
            may be the cause.
        maybe_stored: Whether the broker may have stored the record despite the rejection.
    """

    reason: str
    is_permanent: bool = False
    is_for_batch: bool = False
    maybe_stored: bool = False


@attrs.frozen
class ConnectionParams:
    """The parameters for one broker connection.

    Attributes:
        name: The name of the route (a source or a sink) or of the bus.
        node: An ID that is unique to this node and stable across restarts.
        multi_node: Whether other nodes run the same routes.
        attempt: The number of earlier connection attempts.
        former_bindings: The exchanges and topics to which a source subscribed before its configuration changed.
    """

    reactor: IReactor
    broker: Broker
    name: str
    node: str
    multi_node: bool = False
    attempt: int = 0
    former_bindings: tuple[Binding, ...] = ()

    @property
    def shared_name(self) -> str:
        """The name that all nodes use for this route in the broker."""
        return f"{self.broker.group}-{self.name}"

    @property
    def own_name(self) -> str:
        """The name that only this node uses for this route in the broker."""
        return f"{self.shared_name}-{self.node}"

    @property
    def server(self) -> tuple[str, int]:
        """The host and port for this attempt. Attempts rotate through the configured servers."""
        return host_and_port(str(self.broker.servers[self.attempt % len(self.broker.servers)]))


class IBrokerConnection(Interface):
    """One connection to a broker. Await its methods one at a time; they fail with ``BrokerError``."""

    def open() -> Awaitable[None]:
        """Connect, and create any resources needed in the broker."""

    def close() -> Awaitable[None]:
        """Close the connection, whatever its state. This never fails."""


class IReader(IBrokerConnection):
    """Reads records from a broker. Constructed as ``Reader(params, source)``.

    A broker that stores messages redelivers any record that was read but not passed to ``done``, either to this node or
    to another. While its connection is open, the reader tries to prevent the redelivery of records that are still being
    processed.
    """

    def read() -> Awaitable[list[BrokerRecord]]:
        """Return up to ``batch_max`` records, or an empty list after ``IDLE_S``."""

    def done(records: Sequence[BrokerRecord]) -> Awaitable[None]:
        """Acknowledge some records, in any order.

        Every record from one ``read`` must be acknowledged before ``read`` is called again.
        """


class IWriter(IBrokerConnection):
    """Writes records to a broker, in order per topic and key. Constructed as ``Writer(params, route)``."""

    blocked: str = Attribute('Why the broker has asked publishers to wait, or "". Writes do not time out meanwhile.')

    def write(records: Sequence[BrokerRecord]) -> Awaitable[list[RecordRejection | None]]:
        """Write records and return a result for each: None if it was confirmed, or else its rejection.

        An empty batch only checks the connection.
        """


class IBus(IBrokerConnection):
    """Carries packets between nodes. Constructed as ``Bus(params, number, on_packet)``.

    ``number`` is this node's address on the bus. The callback ``on_packet`` receives the packets that are addressed
    to ``number`` or to ``ALL``. Packets may be lost or duplicated. The packets from one sender usually arrive in order.
    """

    def publish(to: int, packet: bytes) -> None:
        """Send a packet of up to ``bus_transport.PACKET_BYTES_MAX`` bytes. The bus must be open. This never fails."""

    def check() -> None:
        """Raise ``BrokerError`` if the connection is known to be lost."""


PacketHandler = Callable[[bytes], None]

RowCommand = Any
"""One step of a row in a PostgreSQL outbox. Only the ``RowExecutor`` knows what it is."""
RowParser = Callable[[str, str, str], Sequence[RowCommand]]
"""Converts a row's method, payload and default idempotency key to commands, or raises a ``RelayError``."""
CommandOutcome = BaseException | None
"""The error of a command, or None if it has succeeded."""
START_AGAIN: Final = Exception("the command has to be the first of those that start together")
"""The outcome of a row's only command if it may have failed only because it started behind others."""

REVOCATION_METHODS: Final = frozenset(("log_out", "remove_from_channel"))
"""The methods of the rows that take effect before the later rows of their transaction."""
URGENT_METHODS: Final = REVOCATION_METHODS | {"cancel_job"}
"""The methods of the rows that never wait behind a waiting row."""


class Destination(NamedTuple):
    """What a row acts on. It is a ``transaction`` only for a row that waits for a revocation.

    Attributes:
        realm: The row's realm, which the source adds. A transaction has none.
    """

    kind: Literal["channel", "queue", "inbox", "user", "job", "realm", "transaction"]
    name: str = ""
    realm: str = ""


class RowTargets(NamedTuple):
    """What a source must know about a row that may have to wait.

    Attributes:
        channels: The channels on which the row publishes.
        job: The digest of the handle of the job that the row enqueues or cancels, or "".
    """

    destination: Destination
    channels: tuple[str, ...] = ()
    job: str = ""


class RowExecutor(Protocol):
    """Executes the rows of a PostgreSQL outbox that are for one realm."""

    def parse(self, method: str, payload: str, key: str) -> Sequence[RowCommand]:
        """Convert a row to commands, as a ``RowParser`` does."""

    def parse_urgent(
        self, method: str, payload: str, age_s: float, is_waiting: Callable[[str], bool]
    ) -> Sequence[RowCommand]:
        """Convert a row with one of ``URGENT_METHODS``.

        Args:
            is_waiting: Returns whether the row of a job waits, given the digest of its handle.
        """

    def targets_of(self, commands: Sequence[RowCommand]) -> RowTargets:
        """Describe the remaining commands of one row."""

    def start(self, commands: Sequence[RowCommand]) -> Sequence[CommandOutcome | Deferred[CommandOutcome]]:
        """Start the first command, and as many more as cannot overtake one that fails. Return their outcomes."""


class RowExecutors(Protocol):
    """Chooses the executor for each row of a PostgreSQL outbox."""

    def realm_of(self, payload: str) -> str:
        """Return the realm that a row is for, which need not be valid or allowed."""

    def in_realm(self, realm: str) -> RowExecutor:
        """Return the executor for a realm's rows. Raises ``RelayError`` unless ``realm`` is a name."""


@attrs.frozen
class BrokerType:
    """Describes a kind of broker.

    Attributes:
        required_module: The Python module of the client library, which must be installed.
        extra: The optional extra of the relay package that installs the client library.
        separator: The separator between segments of a topic.
        forbidden: Characters that may not appear in a topic.
        exclusive: Whether only one node at a time may run a source.
        keeps_topics: Whether the broker keeps a source's subscriptions until they are removed.
    """

    required_module: str
    extra: str
    separator: str = "."
    forbidden: str = ""
    exclusive: bool = False
    keeps_topics: bool = False


KINDS: Final = {
    "kafka": BrokerType("confluent_kafka", "kafka"),
    "nats": BrokerType("twisted", extra="", forbidden=" *>"),
    "rabbitmq": BrokerType("pika", "rabbitmq", keeps_topics=True),
    "mqtt": BrokerType("paho", "mqtt-bridge", separator="/", forbidden="+#", exclusive=True, keeps_topics=True),
    "postgres": BrokerType("psycopg", "postgres"),
    "redis": BrokerType("txredisapi", "redis"),
}


def import_broker_module(kind: str) -> Any:
    """Import and return the module for a kind of broker. This also imports the broker's client library."""
    return import_module(f"relay.bridges.brokers.{kind}")
