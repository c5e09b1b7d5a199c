"""Converts records from a message broker into publications, queue messages or direct messages to users."""

from __future__ import annotations

from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

import attrs
from twisted.internet.defer import Deferred

from relay import errors
from relay.bridges.brokers.interfaces import CONTENT_TYPE, ORIGIN, BrokerRecord, BrokerType
from relay.bridges.brokers.templates import SOURCE_VARIABLES, Template, TemplateContext
from relay.config.auth import EVERYTHING
from relay.config.bridges import Source
from relay.core.auth.grant import check_user
from relay.core.idempotency import KEY_BYTES_MAX
from relay.core.permissions import Permissions
from relay.core.queues.enqueue import AT_MOST_ONCE, inbox_of
from relay.dialects.payloads import is_json, require_json, text_or_raw
from relay.interfaces.records import QueuePut
from relay.wire import kinds, names, trace_context
from relay.wire._publish_fields import FROM_BROKER
from relay.wire.message import Fields, Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.node_api import NodeApi
    from relay.core.router import Router

SOURCE_KEY: Final = "bridge.from"
"""The metadata key that records a message's source bridge and topic, as formatted by ``format_origin``."""


def format_origin(bridge: int, topic: str) -> str:
    """Format the origin of a record. ``bridge`` is the bridge's index in the configuration."""
    return f"{bridge}:{topic}"


@attrs.frozen
class _SourceBackend:
    realm: str
    needs_all_nodes: bool
    name_permissions: Permissions


class RecordImporter:
    """Delivers the records of one source into relay. ``bridge`` is the bridge's index in the configuration."""

    def __init__(self, config: Source, bridge: int, kind: BrokerType, hub: Hub, node: NodeApi, router: Router) -> None:
        self._config = config
        self._bridge = bridge
        self._hub = hub
        self._node = node
        self._queues = router.queues
        self._publisher = router.backend_publisher
        # Core NATS keeps nothing, so its messages would be lost on all nodes while the source waits for one of them.
        self._backend = _SourceBackend(config.realm, config.jetstream, Permissions(EVERYTHING))
        convert_name = partial(names.to_name, separator=kind.separator)
        name = config.channel or config.route
        self._name_template = Template(name, SOURCE_VARIABLES, names.to_segment, convert_name)
        self._queue_template = Template(config.queue, SOURCE_VARIABLES, names.to_segment, convert_name)
        self._user_template = Template(config.user, SOURCE_VARIABLES)

    def deliver(self, record: BrokerRecord, keyed: bool = True) -> Deferred[Any] | None:
        """Deliver a record. If ``keyed`` is true, duplicates are detected by the record's ID.

        Return a Deferred if the message has to be stored or to reach other nodes, and otherwise None. A failure is a
        ``RelayError``, which is either raised immediately or reported through the Deferred.
        """
        config = self._config
        context = TemplateContext({"topic": record.topic, "key": record.key}, record.headers, record.value)
        fields = self._fields_for(record)
        name = _check_public_name(self._name_template.fill(context))
        message = Message(kinds.PUSH, name, record.value, self._detect_codec(record), fields=fields)
        key = self._idempotency_key(record) if keyed else ""

        if config.channel:
            message.kind = kinds.PUBLISH
            message.flags = kinds.RETAINED if record.retained else 0
            if key:
                fields[kinds.IDEMPOTENCY_KEY] = key
            fields[FROM_BROKER] = True
            receipt = self._publisher.publish(self._backend, message)
            return None if isinstance(receipt, dict) else receipt

        if config.queue:
            return self._enqueue(_check_public_name(self._queue_template.fill(context)), message, key)

        user = self._user_template.fill(context)
        check_user(user)
        if config.inbox:
            return self._enqueue(inbox_of(user), message, key)
        return self._push(user, message)

    def _push(self, user: str, message: Message) -> Deferred[None] | None:
        """Send a message to a user's sessions, and fail if it may miss a node."""
        reachability = self._hub.reachability if self._backend.needs_all_nodes else None
        mark = 0 if reachability is None else reachability.require_all()
        # The source's own setting `inbox` decides instead of the rules, because the broker is acknowledged at once.
        message.fields = {**(message.fields or {}), kinds.LEVEL: AT_MOST_ONCE}
        self._node.push_user(self._config.realm, user, "", message)
        return None if reachability is None else Deferred.fromCoroutine(reachability.confirm(mark))

    def _enqueue(self, queue: str, message: Message, key: str) -> Deferred[object]:
        if not self._queues.opened:
            raise errors.Unavailable("the node is still loading its queues")
        stored: Deferred[object] = Deferred()

        def done(put: QueuePut) -> None:
            if put.error is None:
                stored.callback(None)
            else:
                stored.errback(put.error)

        self._queues.put(self._config.realm, queue, self._hub.check_size(message), done, key)
        return stored

    def _fields_for(self, record: BrokerRecord) -> Fields:
        headers = record.headers
        metadata = {name: value for name, value in headers.items() if name != ORIGIN and not name.startswith("relay.")}
        metadata |= self._config.metadata
        metadata[SOURCE_KEY] = format_origin(self._bridge, record.topic)

        fields: Fields = {}
        if "traceparent" in headers:
            fields = trace_context.fields_of(headers["traceparent"], headers.get("tracestate", ""))
        fields[kinds.METADATA] = metadata
        if record.key and self._config.queue:
            fields[kinds.ORDERING_KEY] = _shorten_key(record.key)
        return fields

    def _idempotency_key(self, record: BrokerRecord) -> str:
        """Derive an idempotency key from the source name and the record ID.

        The source name is included because two sources may route the same record to one destination. The result cannot
        collide with the key of a message that a client enqueued, because client keys always contain a newline and this
        key never does.
        """
        return _shorten_key(f"{self._config.name}/{record.id}".replace("\n", " ")) if record.id else ""

    def _detect_codec(self, record: BrokerRecord) -> int:
        body = record.value
        configured_codec = self._config.codec
        if configured_codec == "json":
            require_json(body)
            return kinds.JSON
        if configured_codec == "raw" or not body:
            return kinds.RAW

        content_type = record.headers.get(CONTENT_TYPE, "").partition(";")[0]
        looks_like_json = content_type == "application/json" if content_type else body[0] in b"{["
        if configured_codec == "auto" and looks_like_json and is_json(body):
            return kinds.JSON

        codec = text_or_raw(body)
        if configured_codec == "text" and codec == kinds.RAW:
            raise errors.BadBody("the body is not valid UTF-8 text")
        return codec


def _check_public_name(name: str) -> str:
    """Check that ``name`` is valid and not reserved for relay, and return it."""
    names.check_name(name)
    names.refuse_own(name)
    return name


def _shorten_key(key: str) -> str:
    """Return ``key``, or its digest if it exceeds relay's key length limit."""
    encoded = key.encode()
    return key if len(encoded) <= KEY_BYTES_MAX else blake2b(encoded, digest_size=16).hexdigest()
