"""Lets a client, such as the ``relay`` command, open a session with an API key in place of a token.

With a session, the key's holder can do things that the HTTP API does not offer, such as consuming a queue. For that
reason, a key can open a session only on the listeners that are named in its ``session_listeners`` setting. The session
has no user, and it ends when the key is changed or removed.
"""

from __future__ import annotations

import re
from typing import Final

import attrs

from relay.admin.auth import KEY_REVOKED, PREFIX, caller_for, hash_of, session_identity, source_of
from relay.admin.dispatcher import Caller
from relay.admin.schema.base import Permission
from relay.config.api import Api
from relay.config.auth import Permit
from relay.core.auth.grant import check_user, permit_from_lists
from relay.core.auth.sources import source_name
from relay.core.identity import Identity
from relay.core.permissions import Action, backend_permissions
from relay.errors import Unauthenticated
from relay.wire.handshake import Hello
from relay.wire.names import check_realm

SOURCE: Final = "api-session"
"""The prefix of ``Identity.source`` for sessions that were opened with an API key."""
ACTIONS: Final[dict[Permission, tuple[Action, ...]]] = {
    "read": ("subscribe", "presence"),
    "publish": ("publish", "push", "enqueue", "call", "broadcast"),
    "operate": ("consume", "manage"),
    "admin": ("register",),
}
"""Maps each API permission to the session actions that it allows, for the names in the key's ``names`` setting."""
ADMIN_PROCEDURES: Final = ("$admin.**",)
"""The admin procedures. The dispatcher checks the key's role for each call to one of them."""
DOCUMENT_PROCEDURES: Final = ("$config.**",)
"""These procedures stay within the session's realm, so a confined key keeps them."""
CLUSTER_PROCEDURES: Final = ("$raft.**", "$keys.**", "$backup.**", *DOCUMENT_PROCEDURES)
"""These procedures do not check roles, so only node-wide ``admin`` keys may call them."""
_KEY_PATTERN: Final = re.compile(rf"{PREFIX}[\w-]{{43}}")


def looks_like_key(token: str) -> bool:
    """Return whether ``token`` has the format of the keys that ``relay key api`` creates."""
    return _KEY_PATTERN.fullmatch(token) is not None


def key_session_error(listener: str) -> Unauthenticated:
    """Return the error for a key that cannot open a session on ``listener``.

    The error does not reveal whether the key is valid for other purposes.
    """
    return Unauthenticated(f"unknown API key, or its session_listeners lack the listener {listener} (api.keys)")


class ApiKeySessions:
    """Authenticates sessions by the keys in ``api.keys``."""

    def __init__(self, config: Api) -> None:
        self.configure(config)

    def configure(self, config: Api) -> None:
        """Apply a new configuration. Afterwards, call ``review`` for each open session."""
        self._identities: dict[tuple[str, str], Identity] = {}
        self._callers: dict[str, Caller] = {}
        self._permits: dict[str, Permit] = {}
        for key in config.keys:
            caller = caller_for(f"key {key.name}", key, key.hash.encode())
            permit = _session_permit(caller, key.names)
            for listener in key.session_listeners:
                source = source_name(SOURCE, source_of(caller), key.names, listener)
                identity = session_identity(caller, "", permit)
                self._identities[key.hash, listener] = attrs.evolve(identity, source=source)
                self._callers[source] = caller
                self._permits[source] = permit

    def identify(self, hello: Hello, listener: str) -> Identity | None:
        """Authenticate a client whose handshake request (``hello``) contains an API key as its token.

        Return None if the token is not an API key that may open sessions on ``listener``.

        Raises:
            Unauthenticated: If the key is not valid for the realm that the hello names.
        """
        if not hello.token.startswith(PREFIX):
            return None
        identity = self._identities.get((hash_of(hello.token), listener))
        if identity is None:
            return None

        realm = self._callers[identity.source].realm
        if realm and hello.realm not in ("", realm):
            raise Unauthenticated(
                f"the API key is for realm {realm!r} (api.keys), but the client asked for {hello.realm!r}"
            )
        if hello.realm:
            check_user(hello.realm, "realm")
            check_realm(hello.realm)
        return attrs.evolve(identity, realm=hello.realm or identity.realm)

    def review(self, identity: Identity) -> Identity:
        """Return ``identity`` with its API key's permissions, which a stored session may have only in part.

        Raises:
            Unauthenticated: If the key has been changed or removed.
        """
        permit = self._permits.get(identity.source)
        if permit is None:
            raise Unauthenticated(KEY_REVOKED)
        if permit == identity.permissions.permit:
            return identity
        permissions = backend_permissions(permit, identity.user).in_rooms(identity.permissions.rooms)
        return attrs.evolve(identity, permissions=permissions)

    def check_listener(self, identity: Identity, listener: str) -> None:
        """Raise ``Unauthenticated`` if ``identity`` is that of an API key that ``listener`` does not accept."""
        caller = self.caller_of(identity)
        if caller is not None and (caller.source.decode(), listener) not in self._identities:
            raise key_session_error(listener)

    def caller_of(self, identity: Identity) -> Caller | None:
        """Return the ``Caller`` for the API key that opened a session, or None if the session did not use a key.

        Raises:
            Unauthenticated: If the key has since been changed or removed.
        """
        if identity.source.partition(":")[0] != SOURCE:
            return None
        caller = self._callers[self.review(identity).source]
        return caller if identity.realm == "default" else attrs.evolve(caller, realm=identity.realm)


def _session_permit(caller: Caller, names: tuple[str, ...]) -> Permit:
    """Translate an API key's role and names into the permissions of a session."""
    allowed: dict[str, tuple[str, ...]] = {}
    for permission in caller.permissions:
        allowed.update(dict.fromkeys(ACTIONS[permission], names))

    calls = allowed.get("call", ())
    if "read" in caller.permissions:
        calls += ADMIN_PROCEDURES
    if "admin" in caller.permissions and caller.is_node_wide:
        calls += DOCUMENT_PROCEDURES if caller.is_confined else CLUSTER_PROCEDURES
    allowed["call"] = calls
    return permit_from_lists(allowed)
