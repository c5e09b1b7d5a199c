"""Lets a client, such as the ``relay`` command, open a session with an API key in place of a token.

The session can do what the key can do over HTTP. It has no user, and it ends when the key is changed or removed
(``ApiKeyAuthenticator.review``). A listener with ``http.api: false`` does not accept API keys in this way either.
"""

from __future__ import annotations

import re
from typing import Final

import attrs

from relay.admin.auth import KEY_ENDED, PREFIX, SOURCE, caller_for, hash_of, session_identity, source_of
from relay.admin.dispatcher import Caller
from relay.admin.schema.base import Permission
from relay.config import Config
from relay.config.auth import Permit
from relay.core.identity import Identity
from relay.core.permissions import Action
from relay.errors import Unauthenticated
from relay.wire.handshake import Hello

ACTIONS: Final[dict[Permission, tuple[Action, ...]]] = {
    "read": ("subscribe", "presence"),
    "publish": ("publish", "push", "call", "broadcast"),
    "operate": ("consume", "manage"),
    "admin": ("register",),
}
"""The actions that each API permission allows on the key's ``names``."""
ADMIN_PROCEDURES: Final = ("$admin.**",)
"""The dispatcher checks each of these operations against the key's role."""
CLUSTER_PROCEDURES: Final = ("$raft.**", "$backup.**", "$config.**")
"""These procedures do not check roles, so only node-wide ``admin`` keys may call them."""
_KEY: Final = re.compile(rf"{PREFIX}[\w-]{{43}}")


def looks_like_key(token: str) -> bool:
    """Return whether ``token`` has the format of the keys that ``relay key api`` creates."""
    return _KEY.fullmatch(token) is not None


class ApiKeySessions:
    """Authenticates sessions by the keys in ``api.keys``."""

    def __init__(self, config: Config) -> None:
        self.configure(config)

    def configure(self, config: Config) -> None:
        """Apply a new configuration."""
        callers = [(key, caller_for(f"key {key.name}", key, key.hash.encode())) for key in config.api.keys]
        self._by_hash = {key.hash: (caller, _permit(caller, key.names)) for key, caller in callers}
        self._by_source = {source_of(caller): caller for _, caller in callers}
        self._closed_listeners = {each.label for each in config.listeners if not each.http.api}

    def identify(self, hello: Hello, listener: str) -> Identity | None:
        """Return the identity for a hello whose token is an API key, or None if it is not a configured key.

        Raises:
            Unauthenticated: If the key is not valid on this listener, or for the realm that the hello names.
        """
        found = self._by_hash.get(hash_of(hello.token)) if hello.token.startswith(PREFIX) else None
        if found is None:
            return None
        caller, permit = found
        if listener in self._closed_listeners:
            raise Unauthenticated("this listener does not accept API keys (http.api); connect to another one")
        if caller.realm and hello.realm not in ("", caller.realm):
            raise Unauthenticated("the API key is not valid for this realm (api.keys)")
        identity = session_identity(caller, "", permit)
        return attrs.evolve(identity, realm=hello.realm or identity.realm)

    def caller_of(self, identity: Identity) -> Caller | None:
        """Return the caller whose role limits a session, or None if the session was not opened with an API key.

        Raises:
            Unauthenticated: If the key has since been changed or removed.
        """
        if identity.source.partition(":")[0] != SOURCE:
            return None
        caller = self._by_source.get(identity.source)
        if caller is None:
            raise Unauthenticated(KEY_ENDED)
        return caller if identity.realm == "default" else attrs.evolve(caller, realm=identity.realm)


def _permit(caller: Caller, names: tuple[str, ...]) -> Permit:
    """Translate an API key's role and names into the permissions of a session."""
    allowed: dict[str, tuple[str, ...]] = {action: names for each in caller.permissions for action in ACTIONS[each]}
    calls = allowed.get("call", ())
    if "read" in caller.permissions:
        calls += ADMIN_PROCEDURES
    if "admin" in caller.permissions and caller.node_wide:
        calls += CLUSTER_PROCEDURES
    return Permit(**(allowed | {"call": calls}))
