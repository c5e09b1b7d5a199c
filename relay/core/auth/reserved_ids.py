"""Chooses a session's ID before its login, for the authenticators that are told which session they decide about.

The ID travels in the hello, in a field that no client can set.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import structs

from relay.config.auth import Auth
from relay.wire.handshake import Hello, Login


class _HelloWithId(Hello, frozen=True):
    session_id: str = ""


class _LoginWithId(Login, frozen=True):
    session_id: str = ""


def with_reserved_id(hello: Hello, auth: Auth, new_session_id: Callable[[], str]) -> Hello:
    """Return ``hello`` with a session ID, if an authenticator in the style of Crossbar or Centrifugo may need one."""
    if isinstance(hello, Login) and hello.wamp is not None and hello.wamp.is_crossbar_exact:
        return structs.replace(hello, wamp=structs.replace(hello.wamp, session_id=new_session_id()))

    has_connect_proxy = any(webhook.format != "relay" for webhook in auth.http)
    if not has_connect_proxy or hello.token or hello.password:
        return hello
    fields = structs.asdict(hello) | {"session_id": new_session_id()}
    return _LoginWithId(**fields) if isinstance(hello, Login) else _HelloWithId(**fields)


def reserved_id_of(hello: Hello) -> str:
    """Return the ID that a new session for ``hello`` will have, or "" if none is reserved."""
    if isinstance(hello, _HelloWithId | _LoginWithId):
        return hello.session_id
    return hello.wamp.session_id if isinstance(hello, Login) and hello.wamp is not None else ""
