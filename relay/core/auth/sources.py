"""Links each identity to the configuration entry that authenticated it, so that it can be checked again later.

When an authenticator accepts a client, a string that identifies the configuration entry is stored in
``Identity.source``. This string is called the identity's *source*. It depends on the entry's secret, but not on the
entry's permissions or its position in the configuration. It is therefore the same on every node and after a restart. It
becomes invalid only when the entry is removed or its secret is replaced.

The credential itself is never kept. Identities from plugins have no source, so they become invalid only by expiring or
being revoked.

A session can be resumed only on a connection on which it could have logged in:

- The listener must be among the ``listeners`` of a user of ``auth.wamp``, or an API key's ``session_listeners``.
- It must admit a guest, according to its ``anonymous`` section and the client's address.
- It must use the same authenticator procedure, in the same realm, and the same ``default_role`` if that applied.
- Its ``wamp.methods`` must allow the method, and for a guest its ``wamp.realms`` must allow the realm.
- If the credential names no realm, the listener's ``realm`` must be the session's.
- A user of ``auth.keys`` needs the secure channel with a client key. A TLS certificate does not count.
"""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from hashlib import sha256
from typing import Final, cast

import attrs
from msgspec import UNSET
from zope.interface import implementer

from relay.config.auth import EVERYTHING, Auth, Permit
from relay.core.auth.anonymous import AnonymousAuthenticator
from relay.core.auth.callout import CallOutAuthenticator
from relay.core.auth.dynamic import (
    GuestAuthenticator,
    ProcedureAuthenticator,
    default_role_on,
    has_authenticator_for,
    has_same_authenticator,
    is_unrestricted,
)
from relay.core.auth.grant import KeyReplaced, further_subscriptions
from relay.core.auth.jwt import JwtAuthenticator
from relay.core.auth.public_key import KeyAuthenticator
from relay.core.auth.static import StaticAuthenticator
from relay.core.auth.wamp import WampAuthenticator
from relay.core.auth.wamp_logins import ANONYMOUS, APPROVED_GUEST
from relay.core.authorization import is_allowed
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.errors import Unauthenticated
from relay.interfaces import IAuthenticator, IPeer
from relay.wire.handshake import Hello

JWT: Final = "jwt"
ANY_ROLE: Final = "procedure"
"""The kind of source for identities from an authenticator procedure. It is followed by the role."""
DIGEST_CHARACTERS: Final = 12
"""The length of the digest in a source name.

The digest only has to reveal that a secret has changed. It is never used for authentication, so it need not resist
collisions.
"""


def source_name(kind: str, *parts: object) -> str:
    """Build a source from the values that identify a credential, without revealing them."""
    return f"{kind}:{sha256(repr(parts).encode()).hexdigest()[:DIGEST_CHARACTERS]}"


@attrs.frozen
class Entry:
    """The permissions, subscriptions and role that a configuration entry gives its sessions.

    ``subscriptions`` is None if the subscriptions come from the client's credential instead.
    ``user_subscriptions`` are then added to those.
    """

    permit: Permit
    subscriptions: tuple[str, ...] | None = None
    guest_permit: Permit | None = None
    authrole: str = ""
    guest_authrole: str = ""
    user_subscriptions: tuple[str, ...] = ()


@implementer(IAuthenticator)
class ConfiguredAuthenticator(ABC):
    """An authenticator from outside the core, whose identities all belong to one configuration entry."""

    name: str
    source: str
    entry: Entry

    @abstractmethod
    def authenticate(self, hello: Hello, peer: IPeer) -> Identity | None:
        """See ``IAuthenticator.authenticate``."""


@attrs.frozen
class _AnonymousOrigin:
    """The attributes of an anonymous client's peer that decide whether it is accepted."""

    local: bool
    listener: str


class CredentialSources:
    """Maps sources to the entries of one configuration. ``chain`` lists the authenticators that are in use."""

    def __init__(self, config: Auth, chain: list[IAuthenticator]) -> None:
        self._entries: dict[str, Entry] = {}
        self._by_authenticator: dict[int, str] = {}  # by id(), because a plugin need not be hashable
        self._by_user: dict[tuple[str, str, str], str] = {}
        self._by_key: dict[str, str] = {}
        self._listeners: dict[str, tuple[str, ...]] = {}  # for the sources that are valid only on some listeners
        self._anonymous: AnonymousAuthenticator | None = None
        self._guests: GuestAuthenticator | None = None
        self._config = config
        self._procedures = config.procedures
        self._has_procedure = any(isinstance(authenticator, ProcedureAuthenticator) for authenticator in chain)
        self._issuers: dict[str, JwtAuthenticator] = {}
        for authenticator in chain:
            self._add_sources(config, authenticator)

    def source_of(self, authenticator: IAuthenticator, identity: Identity, peer: IPeer | None) -> str:
        """Return the source of an identity that ``authenticator`` has just returned."""
        source = self._by_authenticator.get(id(authenticator))
        if source is not None:
            return source
        if isinstance(authenticator, AnonymousAuthenticator | GuestAuthenticator) and peer is not None:
            return self._guest_source(peer)
        if isinstance(authenticator, KeyAuthenticator) and peer is not None:
            return self._by_key[peer.key]
        if isinstance(authenticator, StaticAuthenticator | WampAuthenticator):
            return self._by_user[authenticator.name, identity.realm, identity.user]
        if isinstance(authenticator, ProcedureAuthenticator):
            return sys.intern(f"{ANY_ROLE}:{identity.authrole}")
        return identity.source

    def revalidate(self, identity: Identity) -> Identity:
        """Return ``identity`` with the permissions and role that its source grants now.

        If nothing has changed, the same object is returned.

        Raises:
            Unauthenticated: If the source no longer exists.
        """
        if not identity.source:
            return identity

        entry = self._entries.get(identity.source) or self._resolve_unlisted_source(identity)
        issuer = self._issuers.get(identity.source)
        if issuer is not None and issuer.has_withdrawn_key_of(identity):
            raise KeyReplaced("the key that signed the token was withdrawn from the key set (jwks_url of auth.jwt)")

        identity = _with_current_role(identity, entry)
        previous = identity.permissions
        permit = entry.permit
        if not identity.owner:
            if entry.guest_permit is None and identity.source.startswith(f"{JWT}:"):
                raise Unauthenticated("guest tokens are no longer accepted (guest_permissions of auth.jwt)")
            permit = entry.guest_permit or permit
        if identity.own_permissions:
            permit = previous.permit
        subscriptions, configured = _current_subscriptions(identity, entry)
        if (permit is previous.permit or permit == previous.permit) and subscriptions == identity.subscriptions:
            return identity

        if _may_bind(previous.permit, identity) and not _may_bind(permit, identity):
            raise Unauthenticated(f"the permission `bind` for user {identity.user} was removed from the configuration")
        permissions = permissions_for(permit, identity.user).in_rooms(previous.rooms)
        return attrs.evolve(
            identity, permissions=permissions, subscriptions=subscriptions, configured_subscriptions=configured
        )

    def check_restricted(self, identity: Identity) -> None:
        """Raise ``Unauthenticated`` for a guest or a procedure's client whose permissions nobody has written."""
        if identity.source_kind == ANONYMOUS and self._anonymous is not None:
            _, _, listener = identity.source.split(":", 2)
            guests = self._anonymous.settings_on(listener)
            has_logins = self._anonymous.has_credentials
            if has_logins and is_unrestricted(self._config, guests.permissions, identity.known_as, identity.realm):
                raise Unauthenticated(
                    "guests would bypass the login with every permission; log in, or give them `permissions` in "
                    "auth.anonymous"
                )
        elif identity.source_kind in (ANY_ROLE, APPROVED_GUEST) and self._procedures is not None:
            role = self._procedures.find_role(identity.authrole, identity.realm)
            permissions = UNSET if role is None else role.permissions
            if is_unrestricted(self._config, permissions, identity.known_as, identity.realm):
                raise Unauthenticated(
                    f"the role {identity.known_as!r} would have every permission; give it `permissions`, `rules` or an "
                    "`authorizer` in auth.procedures.roles"
                )

    def as_admitted_on(self, identity: Identity, peer: IPeer) -> Identity:
        """Return ``identity`` as if it had logged in on the connection ``peer``, or raise ``Unauthenticated``.

        Webhooks and plugins are not asked again, because the credential is no longer known.
        """
        listeners = self._listeners.get(identity.source)
        if listeners is not None and peer.listener not in listeners:
            raise Unauthenticated("its user may not log in on this listener (listeners of auth.wamp)")
        if identity.source_kind == KeyAuthenticator.name and not peer.key:
            raise Unauthenticated("it has logged in with a public key, and this connection has none (auth.keys)")
        if identity.source_kind == ANY_ROLE and identity.wamp_method:
            self._check_same_authenticator(identity, identity.wamp_method, identity.wamp_listener, peer.listener)
        if identity.source_kind in (ANONYMOUS, APPROVED_GUEST):
            identity = self._as_guest_on(identity, peer)
        return attrs.evolve(identity, wamp_listener=peer.listener) if identity.wamp_method else identity

    def _as_guest_on(self, identity: Identity, peer: IPeer) -> Identity:
        kind, _, first_listener = identity.source.split(":", 2)
        if self._guest_kind(peer.listener) == APPROVED_GUEST:
            self._check_same_authenticator(identity, ANONYMOUS, first_listener, peer.listener)
        elif kind == APPROVED_GUEST:
            # On this listener, no procedure would have assigned it a name, role or realm.
            identity = attrs.evolve(identity, user="", subject=None, dropped_user="", authrole="", has_guest_realm=True)
        return self.revalidate(attrs.evolve(identity, source=self._guest_source(peer)))

    def _check_same_authenticator(self, identity: Identity, method: str, first_listener: str, listener: str) -> None:
        if not has_same_authenticator(self._procedures, method, identity.realm, first_listener, listener):
            raise Unauthenticated(
                f"the listeners have different authenticators for {method} (auth.procedures.authenticators)"
            )
        if identity.has_default_role and listener != first_listener:
            if default_role_on(self._procedures, method, listener) != identity.authrole:
                raise Unauthenticated("its role is the default_role of another listener's authenticator")

    def _resolve_unlisted_source(self, identity: Identity) -> Entry:
        """Return the entry for a source that is not in the table, or raise ``Unauthenticated``."""
        kind, _, detail = identity.source.partition(":")
        if kind == ANY_ROLE and self._has_procedure:
            method = identity.wamp_method
            if method and not has_authenticator_for(self._procedures, method, identity.wamp_listener):
                raise Unauthenticated(f"the authenticator for logins by {method} was removed (auth.procedures)")
            return self._entry_of_role(detail, identity.realm)
        if kind == JWT and self._issuers:
            raise KeyReplaced("the key that signed the token was replaced or removed (auth.jwt)")
        locality, _, listener = detail.partition(":")
        if kind != self._guest_kind(listener):
            raise Unauthenticated("the credentials were changed or removed in the server's configuration")

        # There was no credential to verify, so the login can simply be repeated.
        origin = cast("IPeer", _AnonymousOrigin(locality == "local", listener))
        claimed_user = identity.owner if kind == ANONYMOUS else ""  # The procedure may have assigned the name.
        hello = Hello(user=claimed_user, realm=identity.realm)
        renewed = None if self._anonymous is None else self._anonymous.authenticate(hello, origin)
        if not isinstance(renewed, Identity):
            raise Unauthenticated("anonymous sessions are no longer allowed")
        if kind == APPROVED_GUEST:
            return self._entry_of_role(identity.authrole, identity.realm)
        return Entry(renewed.permissions.permit, authrole=renewed.authrole, guest_authrole=renewed.authrole)

    def _guest_source(self, peer: IPeer) -> str:
        locality = "local" if peer.local else "remote"
        return sys.intern(f"{self._guest_kind(peer.listener)}:{locality}:{peer.listener}")

    def _guest_kind(self, listener: str) -> str:
        """Return the kind of source that the anonymous clients of a listener get."""
        return APPROVED_GUEST if self._guests is not None and self._guests.needs_approval(listener) else ANONYMOUS

    def _entry_of_role(self, name: str, realm: str) -> Entry:
        if self._procedures is None or not self._procedures.roles:
            return Entry(EVERYTHING)
        role = self._procedures.find_role(name, realm)
        if role is None:
            raise Unauthenticated(f"the role {name!r} was removed (auth.procedures.roles)")
        return Entry(role.permit)

    def _add_sources(self, config: Auth, authenticator: IAuthenticator) -> None:
        name = authenticator.name
        if isinstance(authenticator, JwtAuthenticator):
            issuer = authenticator.config
            required_claims = sorted(issuer.required_claims.items())
            source = source_name(JWT, authenticator.key_name, issuer.issuer, issuer.audience, *required_claims)
            self._add_authenticator(
                authenticator,
                source,
                Entry(
                    issuer.permissions,
                    guest_permit=issuer.guest_permissions,
                    authrole=issuer.authrole,
                    user_subscriptions=issuer.subscriptions,
                ),
            )
            self._issuers[self._by_authenticator[id(authenticator)]] = authenticator
        elif isinstance(authenticator, CallOutAuthenticator):
            webhook = next(webhook for webhook in config.http if webhook.name == name)
            entry = Entry(
                webhook.permissions,
                guest_permit=webhook.guest_permissions,
                authrole=webhook.authrole,
                user_subscriptions=webhook.subscriptions,
            )
            self._add_authenticator(authenticator, f"http:{name}", entry)
        elif isinstance(authenticator, StaticAuthenticator):
            for user in config.static:
                source = source_name(name, user.realm, user.name, str(user.password_scrypt))
                self._by_user[name, user.realm, user.name] = source
                self._entries[source] = Entry(user.permissions, user.subscriptions, authrole=user.authrole)
        elif isinstance(authenticator, WampAuthenticator):
            for signer in config.wamp:
                secrets: tuple[object, ...] = str(signer.secret), str(signer.scram), sorted(signer.public_keys)
                if signer.ticket or signer.listeners:  # Stored by relay 0.4: sources without these two.
                    secrets += str(signer.ticket), sorted(signer.listeners)
                source = source_name(name, signer.realm, signer.name, secrets)
                self._by_user[name, signer.realm, signer.name] = source
                self._entries[source] = Entry(signer.permissions, signer.subscriptions, authrole=signer.authrole)
                if signer.listeners:
                    self._listeners[source] = signer.listeners
        elif isinstance(authenticator, KeyAuthenticator):
            for holder in config.keys:
                source = source_name(name, holder.realm, holder.name, holder.key)
                self._by_key[holder.key] = source
                self._entries[source] = Entry(holder.permissions, holder.subscriptions, authrole=holder.authrole)
        elif isinstance(authenticator, GuestAuthenticator):
            self._anonymous = authenticator.anonymous
            self._guests = authenticator
        elif isinstance(authenticator, AnonymousAuthenticator):
            self._anonymous = authenticator
        elif isinstance(authenticator, ConfiguredAuthenticator):
            self._add_authenticator(authenticator, authenticator.source, authenticator.entry)

    def _add_authenticator(self, authenticator: IAuthenticator, source: str, entry: Entry) -> None:
        if source in self._entries:  # two issuers can share a key, and differ in their algorithms or limits
            source = f"{source}:{authenticator.name}"
        self._by_authenticator[id(authenticator)] = source
        self._entries[source] = entry


def _with_current_role(identity: Identity, entry: Entry) -> Identity:
    """Return ``identity`` with the entry's role, unless a role came with its credential."""
    has_own_role = identity.authrole and not identity.has_configured_authrole
    authrole = entry.authrole if identity.owner else entry.guest_authrole
    if has_own_role or authrole == identity.authrole:
        return identity
    return attrs.evolve(identity, authrole=authrole, has_configured_authrole=True)


def _current_subscriptions(identity: Identity, entry: Entry) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the identity's ``subscriptions`` and ``configured_subscriptions`` under the entry's settings."""
    if entry.subscriptions is not None:
        return entry.subscriptions, ()
    own = identity.subscriptions
    if identity.configured_subscriptions:
        own = tuple(channel for channel in own if channel not in identity.configured_subscriptions)
    configured = further_subscriptions(own, entry.user_subscriptions, identity.owner)
    return own + configured, configured


def _may_bind(permit: Permit, identity: Identity) -> bool:
    """Return whether the session has switched to another user, and ``permit`` allows that switch.

    A session switches users with ``bind``. The result is False if the session has no user, or still has the user that
    it logged in as. It is also False if a plugin bound the session to a user that ``permit`` does not allow.
    """
    has_switched_user = identity.user not in ("", identity.owner)
    return has_switched_user and is_allowed(permissions_for(permit, identity.owner), "bind", "user", identity.user)
