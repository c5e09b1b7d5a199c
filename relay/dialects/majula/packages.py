"""The packages of Majula's client API, and what they are for the core.

    {"method": s, "topic": s, "fun": s, "args": {}, "invokeid": n, "result": any}       what is empty is left out

``here`` is relay's own id among Majula's nodes: what names another node goes to that node's user.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, TypeVar

import msgspec
from msgspec import Meta

from relay import errors
from relay.dialects.base import SharedEncoding
from relay.dialects.majula import names
from relay.dialects.majula.frames import UNREADABLE
from relay.dialects.majula.login import check_id
from relay.wire import kinds
from relay.wire.message import Fields, Message

T = TypeVar("T")
Args = dict[str, Any]
"""Any: JSON."""
DEPTH_MAX: Final = 100
"""Of JSON. What could just be read could not be written again inside of a package, at the cost of its receiver."""


class Package(msgspec.Struct, omit_defaults=True):
    """One message in either direction. ``detail`` is relay's: why a call has failed."""

    method: str
    topic: str = ""
    fun: str = ""
    args: Args | None = None
    invokeid: Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)] = 0
    result: Any = None
    detail: str = ""


class EncodedMessage(SharedEncoding):
    """A message on its way out. ``made``: what all get of an event, by the method."""

    def __init__(self, message: Message) -> None:
        super().__init__(message)
        self.made: dict[str, bytes] = {}

    def published(self, method: str) -> bytes:
        """The package of an event; without ``args`` unless its body is an object."""
        if method not in self.made:
            topic = names.topic_of(self.message.name) or self.message.name
            self.made[method] = encoded(Package(method, topic, args=object_in(self.message.body) or None))
        return self.made[method]


def encoded(package: Package) -> bytes:
    """In one line."""
    return msgspec.json.encode(package)


def shallow(value: T) -> T:
    """``value``, which is JSON. Raises ``msgspec.DecodeError`` if it has more than ``DEPTH_MAX`` levels."""
    level: list[object] = [value]
    for _ in range(DEPTH_MAX + 1):
        inner = [each.values() if isinstance(each, dict) else each for each in level if isinstance(each, dict | list)]
        if not inner:
            return value
        level = [each for some in inner for each in some]
    raise msgspec.DecodeError(f"at most {DEPTH_MAX} levels of JSON are allowed")


def object_in(text: bytes | str) -> Args | None:
    """The JSON object that ``text`` is, if it is one."""
    try:
        return shallow(msgspec.json.decode(text, type=Args))
    except UNREADABLE:
        return None


def value_of(message: Message) -> object:
    """A body as a part of JSON: its value, else its text, else its bytes, which become base64."""
    try:
        if message.codec in (kinds.JSON, kinds.WAMP):
            return shallow(msgspec.json.decode(message.body))
        return message.body.decode() if message.body else None
    except UNREADABLE:
        return message.body or None


def private(push: Message, here: str) -> bytes:
    """The package of a push."""
    user = push.get(kinds.FROM_USER, "") if push.sender is None else push.sender.user
    args = {"source_node": names.node_of(user) or here, "message": value_of(push)}
    return encoded(Package("PRIVATE_MESSAGE", args=args))


def texts(args: Args, *keys: str, missing: str = "") -> list[str]:
    """The values of ``keys``. Raises ``BadBody`` unless each is a text that is not empty; ``missing``: its words."""
    found = [args.get(key) for key in keys]
    if not all(isinstance(each, str) and each for each in found):
        raise errors.BadBody(missing or f"missing {', '.join(keys)}")
    return [str(each) for each in found]


def sent(here: str, node: str, client: str, content: object, seq: int) -> Message:
    """The push of a private message. Raises ``BadName``."""
    check_id(client, "target_client")
    name, user = (names.PRIVATE, client) if node == here else (names.push_of(client), names.user_of(node))
    return Message(kinds.PUSH, name, msgspec.json.encode(content), kinds.JSON, 0, seq, {kinds.USER: user})


def called(here: str, node: str, provider: str, function: str, args: Args, wait_s: float, seq: int) -> Message:
    """The pull of an RPC."""
    fields: Fields = {kinds.DEADLINE_MS: int(wait_s * 1000)}
    if node != here:
        fields[kinds.USER] = names.user_of(node)
    name = names.procedure_of(provider, function)
    return Message(kinds.PULL, name, msgspec.json.encode(args), kinds.JSON, 0, seq, fields)


def error_in(result: object) -> str | None:
    """Why a call has failed, where its result says so."""
    return str(result["error"]) if isinstance(result, dict) and "error" in result else None


def failure(node: str, provider: str) -> str:
    """Majula's words for any RPC that has failed."""
    return f"RPC to {provider} on {node} failed"
