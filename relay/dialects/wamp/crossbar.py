"""Describes a login as Crossbar.io does, for listeners with ``wamp.conventions: crossbar-exact``.

With ``crossbar`` alone, an authorizer gets the client's WAMP method as ``authmethod``, and a ``peer`` such as
``tcp4:203.0.113.7:0`` in ``transport``.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

TRUSTED_ROLE: Final = "trusted"
STATIC_SOURCES: Final = ("anonymous", "key", "static", "wamp")
"""The types of authenticator that decide by the configuration alone."""


def format_peer(address: str) -> str:
    """Format a client's address. The port is always 0, because relay does not keep it."""
    if not address:
        return "unix"
    family = "tcp6" if ":" in address else "tcp4"
    return f"{family}:{address}:0"


def router_extra(address: str | None) -> dict[str, Any]:
    """Return the keys that the router adds to every ``authextra``. Those about Crossbar's processes are null."""
    peer = None if address is None else format_peer(address)
    return {"x_cb_node": None, "x_cb_worker": None, "x_cb_peer": peer, "x_cb_pid": None}


def authextra_of(assigned: object, claimed: str, address: str | None) -> dict[str, Any]:
    """Return a session's ``authextra``, given ``Identity.extra`` and ``Identity.claimed_extra``."""
    extra = msgspec.json.decode(claimed) if claimed else assigned
    # The router's keys come last, so that a client cannot claim another address.
    return (extra if isinstance(extra, dict) else {}) | router_extra(address)


def authprovider_of(identity: Any) -> str:
    """Return Crossbar's name for the kind of authenticator that has accepted a login."""
    if identity.is_from_cookie:
        return "cookie"
    return "static" if identity.source_kind in STATIC_SOURCES else "dynamic"
