"""Accesses the user locator of the "due" game server framework, a set of Redis keys and pub/sub channels.

The locator records which gate (gateway) and which nodes (back-end servers) each user is bound to. An alias names a
group of interchangeable nodes, and a user is bound to at most one node for each alias.

PREFIX:user:UID:gate         a key that holds the ID of the user's gate
PREFIX:user:UID:node         a hash that maps each alias to the ID of the user's node
PREFIX:cluster:gate:event    the channel on which relay publishes changes to its own bindings
PREFIX:cluster:node:event    the channel on which relay receives changes to the nodes' bindings
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.interfaces import IReactorTime

from relay.config.addresses import host_and_port
from relay.config.due import DueLocator
from relay.redis.client import RedisClient
from relay.redis.cluster import EndpointFactory
from relay.redis.connection import RedisCredentials

BIND_GATE, BIND_NODE, UNBIND_GATE, UNBIND_NODE = range(1, 5)
BIND_SCRIPT: Final = "redis.call('SET', KEYS[1], ARGV[1]) redis.call('PUBLISH', ARGV[2], ARGV[3])"
UNBIND_SCRIPT: Final = (
    "if redis.call('GET', KEYS[1]) == ARGV[1] then "
    "redis.call('DEL', KEYS[1]) redis.call('PUBLISH', ARGV[2], ARGV[3]) end"
)
"""A Lua script that deletes a user's binding to this gate, unless the user has moved to another gate."""


class Event(msgspec.Struct):
    """A change of binding. ``id``, ``kind`` and ``alias`` describe the gate or node concerned."""

    uid: int
    type: int
    id: str = msgspec.field(name="insID")
    kind: str = msgspec.field(name="insKind", default="")
    alias: str = msgspec.field(name="insName", default="")


class Locator:
    """Publishes which users are bound to the gate ``id_``, and caches which due nodes those users are bound to.

    Attributes:
        nodes: For each bound user, a mapping from node alias to node ID.
    """

    def __init__(
        self,
        section: DueLocator,
        id_: str,
        endpoint: EndpointFactory,
        clock: IReactorTime,
        warn: Callable[[str, str], None],
    ) -> None:
        self.nodes: dict[int, dict[str, str]] = {}
        self._prefix = section.prefix
        self._id = id_
        self._warn = warn

        login = RedisCredentials(
            username=section.username,
            password=str(section.password),
            database=section.database,
            timeout_s=section.timeout_s,
            primary=True,
        )
        first = str(section.address)
        seed_endpoints = [endpoint(*host_and_port(address)) for address in (first, *section.seeds)]
        self._commands = RedisClient(seed_endpoints, endpoint, login, first, clock, self._refresh_all)
        # A Redis Cluster sends these events to all its servers, so any key will do to choose one.
        self._events = self._commands.connect(section.prefix, self._subscribe, _noop, self._event_received)

    @property
    def error(self) -> str:
        """Why the locator's Redis cannot be used, or "" if it can."""
        return self._commands.error

    def start(self) -> None:
        """Start connecting. The gate starts even if Redis is down."""
        self._commands.start()
        self._events.start()

    def stop(self) -> Deferred[Any]:
        """Close the connections after flushing them."""
        return gatherResults([self._events.stop(), self._commands.stop()])

    def bind(self, uid: int) -> Deferred[bool]:
        """Bind the user to this gate, and load the user's node bindings into ``nodes``.

        Return a Deferred that fires with True if both steps succeed.
        """
        self.nodes.setdefault(uid, {})
        changed = self._change_binding(BIND_SCRIPT, uid, BIND_GATE)
        return gatherResults([changed, self.refresh(uid)]).addCallback(all)

    def unbind(self, uid: int) -> None:
        """Remove the user's binding to this gate."""
        self.nodes.pop(uid, None)
        self._change_binding(UNBIND_SCRIPT, uid, UNBIND_GATE)

    def _change_binding(self, script: str, uid: int, kind: int) -> Deferred[bool]:
        key = f"{self._prefix}:user:{uid}:gate"
        channel = f"{self._prefix}:cluster:gate:event"
        event = msgspec.json.encode(Event(uid, kind, self._id, "gate"))
        return self._as_success_flag(self._commands.execute(key, "EVAL", script, 1, key, self._id, channel, event))

    def refresh(self, uid: int) -> Deferred[bool]:
        """Reload a user's node bindings into ``nodes``. Return a Deferred that fires with True on success."""
        before = dict(self.nodes[uid])

        def store_bindings(reply: list[bytes]) -> None:
            if uid in self.nodes:
                texts = [item.decode(errors="replace") for item in reply]
                stored = dict(zip(texts[::2], texts[1::2], strict=True))
                changed_meanwhile = {alias: id_ for alias, id_ in self.nodes[uid].items() if before.get(alias) != id_}
                self.nodes[uid] = stored | changed_meanwhile

        key = f"{self._prefix}:user:{uid}:node"
        return self._as_success_flag(self._commands.execute(key, "HGETALL", key).addCallback(store_bindings))

    def _as_success_flag(self, pending: Deferred[Any]) -> Deferred[bool]:
        def failed(failure: Any) -> bool:
            self._warn("locator", f"the locator failed: {failure.getErrorMessage()}")
            return False

        return pending.addCallbacks(lambda _: True, failed)

    def _refresh_all(self, _: object = None) -> None:
        """Reload all node bindings after a reconnect, because events may have been missed."""
        if self._commands.has_connected:
            for uid in self.nodes:
                self.refresh(uid)

    def _subscribe(self, protocol: Any) -> None:
        self._as_success_flag(protocol.subscribe(f"{self._prefix}:cluster:node:event").addCallback(self._refresh_all))

    def _event_received(self, channel: bytes, content: bytes) -> None:
        try:
            event = msgspec.json.decode(content, type=Event)
        except (ValueError, msgspec.MsgspecError, RecursionError) as error:
            self._warn("locator event", f"an event of the locator cannot be read: {error}")
            return

        nodes = self.nodes.get(event.uid)
        if nodes is None:
            return
        if event.type == BIND_NODE:
            nodes[event.alias] = event.id
        elif event.type == UNBIND_NODE and nodes.get(event.alias) == event.id:
            del nodes[event.alias]


def _noop() -> None:
    """Ignore a disconnect, which ``OutageLog`` has already logged."""
