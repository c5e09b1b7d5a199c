"""What a node and two clients say to agree on a call. Source: ``docs/nat.md``, "Signaling"."""

from __future__ import annotations

from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

PUNCH: Final = "punch"
"""The way of clients in Python. A client that names none is a browser."""

Ways = Annotated[tuple[Annotated[str, Meta(max_length=32)], ...], Meta(max_length=8)]


class CallInvite(msgspec.Struct, omit_defaults=True):
    """What each side is told of a call and of the other side. ``stun``: servers that tell a client its outside address.
    ``ways``: by which the other side can be reached. ``address``: its own as the node sees it, where ports may be
    guessed. ``turn``: whether ``$turn.credentials`` has any."""

    call: str
    session: str
    user: str = ""
    device: str = ""
    info: Any = None
    stun: tuple[str, ...] = ()
    ways: Ways = ()
    address: str = ""
    turn: bool = False


class CallAccepted(msgspec.Struct, omit_defaults=True):
    """The answer to a ring."""

    ways: Ways = ()


class Credentials(msgspec.Struct, frozen=True):
    """The answer of ``$turn.credentials``: an ``RTCIceServer`` but that ``urls`` have no host, which is the node's."""

    urls: tuple[str, ...]
    username: str
    credential: str
    expires_in_s: float
