"""Schema of the ``listener.*`` operations, which open and close a node's ports and sockets at run time."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import structs

from relay.admin.schema.base import NODE_FIELD, Operation, Reply, Request, field

STOP_S_MAX: Final = 3600.0
PLAIN: Final = ("name", "address", "transport", "protocols", "realm")
"""The listener settings that are safe to log."""


class ListListeners(Request, frozen=True, kw_only=True):
    """Request for all listeners, including stopped ones."""

    node: Annotated[str, NODE_FIELD] = ""


class StartListener(Request, frozen=True, kw_only=True):
    """Request to restart a stopped listener or start a new one."""

    listener: Annotated[
        str, field(1, "name of a stopped or new listener; empty: name a new one by its address", max_length=255)
    ] = ""
    settings: Annotated[
        Any,
        field(
            2,
            "settings of a new listener, as in `listeners` of the configuration: an object, or the same as YAML, "
            "such as {address: tcp:9000, protocols: [relay]}",
        ),
    ] = None
    node: Annotated[str, NODE_FIELD] = ""

    def reaches_all_realms(self) -> bool:
        """Return whether the listener is new, because its settings can give guests any realm and any permission."""
        return self.settings is not None

    def redacted(self) -> StartListener:
        """Mask the settings that may hold a key or password. Settings given as text are masked entirely."""
        settings = self.settings
        if isinstance(settings, dict):
            settings = {name: value if name in PLAIN else "…" for name, value in settings.items()}
        elif settings is not None:
            settings = "…"
        return structs.replace(self, settings=settings)


class StopListener(Request, frozen=True, kw_only=True):
    """Request to stop accepting connections and ask the listener's clients to connect elsewhere."""

    listener: Annotated[str, field(1, "its name, or its address if it has none", min_length=1, max_length=1000)]
    over_s: Annotated[float, field(2, "spread the reconnects over this many seconds", ge=0, le=STOP_S_MAX)] = 5.0
    node: Annotated[str, NODE_FIELD] = ""


class ListenerState(Reply, frozen=True, kw_only=True):
    """The state of a listener."""

    listener: Annotated[str, field(1, "its name, or its address if it has none")]
    address: Annotated[str, field(2, "its address, as in the configuration")]
    port: Annotated[int, field(3, "the port that it listens on; 0: none")] = 0
    transport: Annotated[str, field(4, "stream, udp, kcp, quic or stun")]
    protocols: Annotated[tuple[str, ...], field(5, "protocols that clients may use")]
    state: Annotated[
        Literal["listening", "stopping", "stopped", "failed"],
        field(6, "stopping: some connections are still open; failed: see `error`"),
    ]
    connections: Annotated[int, field(7, "open connections", "sum")] = 0
    started_by: Annotated[
        Literal["configuration", "operator"], field(8, "operator: it was started through the API")
    ] = "configuration"
    error: Annotated[str, field(9, "why it failed to listen")] = ""


class ListenersShown(Reply, frozen=True, kw_only=True):
    """A node's listeners."""

    listeners: Annotated[tuple[ListenerState, ...], field(1, "the listeners, configured ones first", "rows")]


LIST_LISTENERS: Final = Operation(
    name="listener.list",
    about="List the node's listeners, including stopped ones.",
    request=ListListeners,
    reply=ListenersShown,
    permission="read",
    is_idempotent=True,
    nodes="process",
)
START_LISTENER: Final = Operation(
    name="listener.start",
    about="Start a new or stopped listener; the change lasts until the node stops.",
    request=StartListener,
    reply=ListenerState,
    permission="admin",
    is_idempotent=True,
    nodes="one",
    has_secret_errors=True,
)
STOP_LISTENER: Final = Operation(
    name="listener.stop",
    about="Stop a listener and ask its clients to connect elsewhere; the change lasts until the node stops.",
    request=StopListener,
    reply=ListenerState,
    permission="admin",
    is_idempotent=True,
    nodes="one",
)
