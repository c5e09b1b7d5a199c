"""The description of a wire protocol. Its public name is ``relay.dialects.registry.DialectSpec``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from relay.dialects.base import DialectProtocol, ListenerSettings, PersistentSessionState
    from relay.wire.contracts import BoundedDialect

ANY: Final = (b"",)
"""The value of ``DialectSpec.first`` for a protocol whose streams may start with any bytes."""


class DialectSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Describes one encoding of a wire protocol: how to detect it and how to create its protocol object.

    Attributes:
        name: The label in metrics and logs, and ``peer.dialect`` in plugins. It is unique, and the protocol class has
            the same ``name``.
        protocol: The name in a listener's ``protocols`` setting. Encodings of one protocol share it.
        first: The prefixes that identify a stream. On one listener, no protocol's prefix may start with another's. An
            empty prefix matches anything except HTTP. A protocol with an empty prefix can therefore share a listener
            only with the HTTP-based transports.
        quiet: Clients may connect without sending anything. They are served immediately if the listener has no other
            protocol.
        stream: Creates the protocol object for a stream, or None if streams are not supported.
        subprotocols: The WebSocket subprotocols.
        path: A WebSocket path on which no subprotocol is needed.
        queries: Query strings, such as ``format=protobuf``, that choose between encodings.
        bare: Whether a WebSocket client that offers no matching subprotocol may get this spec even on the listener's
            own WebSocket path. Set this if the protocol's clients never offer a subprotocol.
        any_path: Clients that offer one of the subprotocols may connect to a path that no other protocol uses.
        star_origin: Clients send ``Origin: *``, because the protocol's reference server requires that by default.
        library_origin: The ``Origin`` that the protocol's client library always sends. Unless the request comes from a
            browser, this value is treated like a missing header.
        text: WebSocket messages are text instead of binary.
        messages: Creates the protocol object for a WebSocket, or None if WebSocket is not supported.
    """

    name: str
    protocol: str
    first: tuple[bytes, ...] = ()
    quiet: bool = False
    stream: Callable[[ListenerSettings], BoundedDialect | DialectProtocol] | None = None
    subprotocols: tuple[str, ...] = ()
    path: str = ""
    bare: bool = False
    any_path: bool = False
    star_origin: bool = False
    library_origin: str = ""
    queries: tuple[str, ...] = ()
    text: bool = False
    messages: Callable[[ListenerSettings], BoundedDialect | DialectProtocol] | None = None
    restored: Callable[[Mapping[str, bytes]], PersistentSessionState] | None = None
    """Loads session state from the result of ``PersistentSessionState.dump``. None if sessions are not persistent."""
