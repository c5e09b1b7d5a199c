"""Bodies of the frames that open, authenticate and close a session: hello, welcome, bind, refresh and goodbye.

``docs/reference/protocol.md`` specifies them in sections 3, 5 and 8. They are JSON or MessagePack objects. Unknown keys
are ignored, so that newer peers can add fields. The bodies in ``relay.wire.control`` are re-exported here.
"""

from __future__ import annotations

from typing import Annotated, Any, Final

import msgspec

from relay.errors import BadBody
from relay.wire import kinds
from relay.wire._masked_repr import masked_repr
from relay.wire.control import EPOCH_MAX as EPOCH_MAX
from relay.wire.control import HistoryEnd as HistoryEnd
from relay.wire.control import HistoryOptions as HistoryOptions
from relay.wire.control import LastValuesEnd as LastValuesEnd
from relay.wire.control import LastValuesOptions as LastValuesOptions
from relay.wire.control import Member as Member
from relay.wire.control import Members as Members
from relay.wire.control import Position as Position
from relay.wire.control import PresenceOptions as PresenceOptions
from relay.wire.control import RegisterOptions as RegisterOptions
from relay.wire.control import Subscribed as Subscribed
from relay.wire.control import SubscribeOptions as SubscribeOptions
from relay.wire.control import UserPresence as UserPresence
from relay.wire.map_keys import UNCHECKED_BYTES_MAX, check_msgpack_keys
from relay.wire.message import Message
from relay.wire.size_limits import describe_fault

_EMPTY_MSGPACK_MAP = b"\x80"

BIND_FEATURE: Final = "bind"
"""The feature with which the server reports that a plugin has changed the session's user."""
AWAIT_BIND_FEATURE: Final = "await_bind"
"""The feature with which it also reports the user after the plugins' ``session_started`` hooks."""
STOP_NOTICE_FEATURE: Final = "stop_notice"
"""The feature with which the server sends the push ``STOP_NOTICE`` when it begins to stop."""
STOP_NOTICE: Final = "$node.stopping"


class Resume(msgspec.Struct, frozen=True):
    """A request to resume a session. It gives the session's ID and secret, and how many frames the client received."""

    session: str
    secret: str
    received: int = 0

    def __repr__(self) -> str:
        return masked_repr(self, "secret")


class _HelloKeywords(msgspec.Struct, frozen=True, kw_only=True):
    """The keyword-only fields of ``Hello``. They leave the positions of the fields of ``Login`` alone."""

    instance: Annotated[str, msgspec.Meta(max_length=64)] = ""
    """A random text that a client repeats in all its hellos, so that it is not mistaken for its own rival."""


class Hello(_HelloKeywords, frozen=True, omit_defaults=True):
    """The body of the handshake request, which is a client's first frame."""

    version: str = kinds.VERSION
    realm: str = ""
    user: str = ""
    device: str = ""
    token: str = ""
    password: str = ""
    resume: Resume | None = None
    features: tuple[str, ...] = ()
    filters: tuple[str, ...] = ()
    heartbeat_ms: int = 0
    client: str = ""
    info: Any = None

    def __repr__(self) -> str:
        return masked_repr(self, "token", "password", "info")


class WampHello(msgspec.Struct, frozen=True):
    """What a WAMP client said in its HELLO, and the method that was chosen for it.

    Attributes:
        realm: The realm under the name that the client used, or "" if it named none.
        realm_alias: Another name under which WAMP clients know the listener's realm, or "".
        offers_cookie: Whether to try the client's cookie before ``method``.
        is_crossbar_exact: Whether the listener has ``wamp.conventions: crossbar-exact``.
        session_id: The ID that the session will have, if an authenticator may be told it. The core sets it.
    """

    method: str
    realm: str = ""
    realm_alias: str = ""
    listener_realm: str = ""
    authid: str = ""
    authrole: str = ""
    authextra: dict[str, Any] | None = None
    offers_cookie: bool = False
    is_crossbar_exact: bool = False
    session_id: str = ""

    def __repr__(self) -> str:
        return masked_repr(self, "authextra")


class Login(Hello, frozen=True, omit_defaults=True):
    """A handshake request with extra options that cannot be set through relay's own protocol.

    Protocol adapters (``relay.dialects.base``) build it on behalf of their clients.

    Attributes:
        go_on: Take over an existing session of the same user and device instead of replacing it.
        key: The public key that the client authenticated with (``IPeer.key``).
        silence_s: The idle timeout: 0 for none, or None for the default.
        wamp: The details of a WAMP client's HELLO.
    """

    go_on: bool = False
    key: str = ""
    silence_s: float | None = None
    wamp: WampHello | None = None


class Limits(msgspec.Struct, frozen=True):
    """The server's limits, as announced in the welcome frame.

    Attributes:
        frame_limit_name: The setting behind ``frame_bytes_max``, unless that is ``limits.frame_bytes_max``.
    """

    frame_bytes_max: int = 0
    metadata_bytes_max: int = 0
    pending_pulls_max: int = 0
    subscriptions_max: int = 0
    registrations_max: int = 0
    frame_limit_name: str | msgspec.UnsetType = msgspec.UNSET


class Welcome(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of the server's handshake response."""

    session: str
    node: str = ""
    realm: str = ""
    version: str = kinds.VERSION
    user: str = ""
    device: str = ""
    secret: str = ""
    resumed: bool = False
    received: int = 0
    resume_window_ms: int = 0
    resume_ack_bytes: int = 0
    heartbeat_ms: int = 0
    expires_in_ms: int | None = None
    features: tuple[str, ...] = ()
    filters: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    subscriptions: tuple[str, ...] = ()
    limits: Limits = Limits()

    def __repr__(self) -> str:
        return masked_repr(self, "secret")


class Goodbye(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of the close frame.

    ``reconnect`` says whether the client should reconnect, and ``reconnect_to`` gives a preferred address. A draining
    server sets ``received`` to its final count of the client's session frames: it has not handled any later one.
    """

    reason: int
    name: str = ""
    reconnect: bool = False
    reconnect_to: str = ""
    reconnect_after_ms: int = 0
    text: str = ""
    received: int | None = None


class BindOptions(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of a bind request, which sets the session's user.

    It holds either a token or a user name; using a name requires permission. If it holds neither, the session becomes
    anonymous.
    """

    token: str = ""
    user: str = ""

    def __repr__(self) -> str:
        return masked_repr(self, "token")


class BindNotice(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of a bind frame from the server, which names the session's user.

    Attributes:
        final: Whether the client should stop waiting for the plugins' ``session_started`` hooks.
        unsure: Whether those hooks are still running, and so may yet change the user.
    """

    user: str
    final: bool = False
    unsure: bool = False


class RefreshOptions(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of a client's token refresh request."""

    token: str

    def __repr__(self) -> str:
        return masked_repr(self, "token")


class ErrorDetail(msgspec.Struct, frozen=True, omit_defaults=True):
    """The JSON body of an error that carries data."""

    message: str = ""
    data: Any = None


def read[Body](message: Message, type_: type[Body]) -> Body:
    """Decode the body of a control message as ``type_``. An empty body counts as an empty object.

    Raises ``BadBody`` with a message that names the invalid key.
    """
    body = message.body
    try:
        if message.codec == kinds.MSGPACK:
            if len(body) > UNCHECKED_BYTES_MAX:
                check_msgpack_keys(body)
            return msgspec.msgpack.decode(body or _EMPTY_MSGPACK_MAP, type=type_)
        if message.codec == kinds.JSON or not body:
            return msgspec.json.decode(body or b"{}", type=type_)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadBody(f"body of {kinds.KINDS.get(message.kind, message.kind)}: {describe_fault(error)}") from None
    raise BadBody(f"body of {kinds.KINDS.get(message.kind, message.kind)}: json or msgpack expected")


def write(kind: int, body: object, seq: int = 0, name: str = "") -> Message:
    """Build a control message with ``body`` encoded as JSON."""
    return Message(kind, name, msgspec.json.encode(body), kinds.JSON, seq=seq)
