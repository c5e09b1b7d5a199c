"""Maps kombu's queues and exchanges to names on the node, and stores the bindings between them.

Every name begins with the path of the broker's URL, so that one pattern in the permissions covers a site:

    PREFIX.QUEUE                         a queue
    PREFIX.exchange.EXCHANGE.KEY         the channel on which temporary queues get an exchange's messages
    PREFIX.binding.EXCHANGE.QUEUE.KEY    a channel whose last value binds a stored queue to an exchange
    PREFIX.binding.EXCHANGE.type         a channel whose last value is the exchange's type

Bindings are last values because a permission cannot be limited to some keys of the key-value store.
"""

from __future__ import annotations

import time
from typing import Final, NamedTuple

from kombu.exceptions import OperationalError

from relay.celery.session import Session
from relay.client.api import Client
from relay.client.events import LastValues
from relay.errors import Unavailable
from relay.util.bounded_table import BoundedTable
from relay.wire.names import to_name, to_segment

_DEFAULT_PREFIX: Final = "celery"
_BINDINGS_MAX: Final = 10_000
_CACHED_EXCHANGES_MAX: Final = 100


class Binding(NamedTuple):
    """A row of kombu's routing table. ``pattern`` is the regular expression for a topic exchange."""

    routing_key: str
    pattern: str | None
    queue: str

    @property
    def name(self) -> str:
        return f"{to_segment(self.queue)}.{to_segment(self.routing_key or '-')}"


class StoredExchange(NamedTuple):
    """An exchange as any process has bound it. Celery sends to some exchanges without declaring them."""

    type: str
    bindings: list[Binding]
    read_at: float


def is_remote_control(name: str) -> bool:
    """Return whether an exchange or queue carries the commands to workers, or their replies."""
    return name.endswith(".pidbox")


async def _read_values(client: Client, pattern: str, accept_stale: bool) -> LastValues:
    # The limit leaves room for the type, and for the binding that shows that there are too many.
    values = await client.last_values(pattern, limit=_BINDINGS_MAX + 2)
    if values.stale and not accept_stale:
        raise Unavailable("the node is cut off or catching up, so it may lack an exchange's bindings; try again later")
    return values


class Routing:
    """The names and the stored bindings under one prefix."""

    def __init__(self, url_path: str) -> None:
        self._prefix = url_path.strip("/") or _DEFAULT_PREFIX
        self._cache: BoundedTable[str, StoredExchange] = BoundedTable(_CACHED_EXCHANGES_MAX)

    def queue_name(self, queue: str) -> str:
        return f"{self._prefix}.{to_name(queue)}"

    def channel_name(self, exchange: str, routing_key: str) -> str:
        return f"{self._prefix}.exchange.{to_segment(exchange)}.{to_name(routing_key or '-')}"

    def channel_pattern(self, exchange: str, exchange_type: str, routing_key: str) -> str:
        """Return the pattern of the channels that a temporary queue's binding matches."""
        if exchange_type == "direct":
            return self.channel_name(exchange, routing_key)
        if exchange_type == "fanout":
            routing_key = "#"
        words = to_name(routing_key or "-", wildcards={"*": "*", "#": "**"})
        return f"{self._prefix}.exchange.{to_segment(exchange)}.{words}"

    def store_type(self, session: Session, exchange: str, exchange_type: str) -> None:
        self._store(session, exchange, "type", exchange_type)

    def bind(self, session: Session, exchange: str, binding: Binding) -> None:
        self._store(session, exchange, binding.name, list(binding))

    def unbind(self, session: Session, exchange: str, binding: Binding) -> None:
        self._store(session, exchange, binding.name, b"")

    def read_exchange(self, session: Session, exchange: str, age_s_max: float = 0) -> StoredExchange:
        """Return an exchange as it was at most ``age_s_max`` seconds ago.

        A caller that accepts an old table also gets one that the node marks as stale, because it must not wait.
        """
        now = time.monotonic()
        cached = self._cache.get(exchange)
        if cached is not None and now - cached.read_at < age_s_max:
            return cached

        pattern = self._stored_name(exchange, "**")
        events = session.request(_read_values, session.client, pattern, accept_stale=age_s_max > 0)
        values = {event.name: event.value for event in events}
        exchange_type = values.pop(self._stored_name(exchange, "type"), "direct")
        if len(values) > _BINDINGS_MAX:
            raise OperationalError(f"relay: exchange {exchange} has over {_BINDINGS_MAX} bindings; delete some queues")

        stored = StoredExchange(exchange_type, [Binding(*value) for value in values.values()], now)
        if not events.stale:
            self._cache.put_newest(exchange, stored)
        return stored

    def _stored_name(self, exchange: str, name: str) -> str:
        return f"{self._prefix}.binding.{to_segment(exchange)}.{name}"

    def _store(self, session: Session, exchange: str, name: str, value: object) -> None:
        session.request(session.client.publish, self._stored_name(exchange, name), value, flags=["retained"])
        self._cache.pop(exchange, None)
