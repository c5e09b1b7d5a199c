"""Converts the messages ("packages") of Majula's client API to and from the core's messages.

Empty fields are omitted::

    {"method": s, "topic": s, "fun": s, "args": {}, "invokeid": n, "result": any}

In this module's functions, the ``node_id`` argument is relay's own Majula node ID. A package for another node is sent
to the relay user that represents that node.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from relay import errors
from relay.compat.majula.protocol import names
from relay.compat.majula.protocol.frames import DECODE_ERRORS
from relay.compat.majula.protocol.login import check_id
from relay.config.majula import Majula
from relay.dialects.base import SharedEncoding
from relay.wire import kinds
from relay.wire.bodies import check_nesting
from relay.wire.message import Fields, Message

Args = dict[str, Any]
"""A JSON object."""
LOCAL_CALL_S: Final = 10.0
"""How long a Majula node waits for a callee that is one of its own clients."""


class Package(msgspec.Struct, omit_defaults=True):
    """A message in either direction. ``detail`` is a relay extension that explains why a call failed."""

    method: str
    topic: str = ""
    fun: str = ""
    args: Args | None = None
    invokeid: Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)] = 0
    result: Any = None
    detail: str = ""


class EncodedMessage(SharedEncoding):
    """An outgoing message. ``_by_method`` caches the encoded event for each method."""

    def __init__(self, message: Message) -> None:
        super().__init__(message)
        self._by_method: dict[str, bytes] = {}

    def encode_event(self, method: str) -> bytes:
        """Encode the event as a package. ``args`` is omitted unless the body is a JSON object."""
        if method not in self._by_method:
            topic = names.topic_of(self.message.name) or self.message.name
            self._by_method[method] = encode_package(
                Package(method, topic, args=parse_object(self.message.body) or None)
            )
        return self._by_method[method]


def encode_package(package: Package) -> bytes:
    """Encode a package as a single line of JSON."""
    return msgspec.json.encode(package)


def parse_object(text: bytes | str) -> Args | None:
    """Parse a JSON object. Return None if ``text`` is anything else."""
    try:
        return check_nesting(msgspec.json.decode(text, type=Args))
    except DECODE_ERRORS:
        return None


def value_of(message: Message) -> object:
    """Convert a body to a JSON value.

    A body that is not JSON becomes text if possible. Otherwise it stays as bytes, which are later encoded as base64.
    """
    try:
        if message.codec in (kinds.JSON, kinds.WAMP):
            return check_nesting(msgspec.json.decode(message.body))
        return message.body.decode() if message.body else None
    except DECODE_ERRORS:
        return message.body or None


def encode_private(push: Message, node_id: str) -> bytes:
    """Encode a push as a PRIVATE_MESSAGE package."""
    if push.sender is None:
        user = push.get(kinds.FROM_USER, "")
    else:
        user = push.sender.user
    args = {"source_node": names.node_of(user) or node_id, "message": value_of(push)}
    return encode_package(Package("PRIVATE_MESSAGE", args=args))


def require_strings(args: Args, *keys: str, missing: str = "") -> list[str]:
    """Return the value in ``args`` for each of ``keys``. The values must be non-empty strings.

    Raises ``BadBody`` if a value is missing, empty or not a string. ``missing``, if given, is used as the error
    message.
    """
    values = [args.get(key) for key in keys]
    if not all(isinstance(value, str) and value for value in values):
        raise errors.BadBody(missing or f"missing {', '.join(keys)}")
    return [str(value) for value in values]


def build_push(node_id: str, node: str, client: str, content: object, seq: int) -> Message:
    """Build the push for a private message. Raises ``BadName`` for an invalid client ID."""
    check_id(client, "target_client")
    if node == node_id:
        name = names.PRIVATE
        user = client
    else:
        name = names.push_of(client)
        user = names.user_of(node)
    return Message(kinds.PUSH, name, msgspec.json.encode(content), kinds.JSON, 0, seq, {kinds.USER: user})


def build_call(options: Majula, node: str, provider: str, function: str, args: Args, seq: int) -> Message:
    """Build the call for an RPC."""
    is_local = node == options.node
    if is_local:
        timeout_s = max(options.call_timeout_s, LOCAL_CALL_S)
    else:
        timeout_s = options.call_timeout_s
    fields: Fields = {kinds.DEADLINE_MS: int(timeout_s * 1000)}
    if is_local:
        fields[kinds.METADATA] = {names.TARGET_NODE: node}
    else:
        fields[kinds.USER] = names.user_of(node)

    name = names.procedure_of(provider, function)
    return Message(kinds.PULL, name, msgspec.json.encode(args), kinds.JSON, 0, seq, fields)


def error_in(result: object, node_id: str, node: str) -> str | None:
    """Return the error that a result from ``node`` reports, or None.

    A result with the key ``error`` is treated as a failure only if it comes from another node.
    """
    if node != node_id and isinstance(result, dict) and "error" in result:
        return str(result["error"])
    return None


def rpc_failure_text(node: str, provider: str) -> str:
    """Return the generic error text that Majula uses for a failed RPC."""
    return f"RPC to {provider} on {node} failed"
