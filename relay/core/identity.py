"""The authenticated identity of a session."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import attrs

if TYPE_CHECKING:
    from relay.core.permissions import Permissions
    from relay.wire._http_hooks import SubscriptionDetails


@attrs.frozen
class UnverifiedToken:
    """A client's token that the core has yet to verify, or "" for none. See ``Identity`` for ``login_id``."""

    token: str = attrs.field(default="", repr=False)
    login_id: str = ""


@attrs.frozen(eq=False)
class Identity:
    """The result of authentication: a user, a realm and permissions.

    Attributes:
        user: The user name, or "" if the session is not bound to a user.
        method: The name of the authenticator.
        subscriptions: Channels that the server subscribes the session to.
        expires_at: The expiry in Unix seconds, or None for never.
        token_id: The ID used for revocation, or "" if the method has none.
        expires_in: Whether the expiry was given as a duration. If so, ``expires_at`` is adjusted when the system clock
            is changed.
        issued_at: A token's issue time in Unix seconds, 0 if the token has none, or None for other credentials.
        role: The HTTP API role granted by the token's issuer, or "" for no access.
        authrole: The WAMP role. If it is "", the role is "user" for a session with a user and "anonymous" otherwise.
        extra: Additional data returned to a WAMP or Centrifuge client.
        source: Names the configuration entry that authenticated the client, or "" if there is no such entry. See
            ``relay.core.auth.sources``.
        own_permissions: Whether the permissions came with the credential, rather than from the configuration.
        subject: The user that the client logged in as, if a ``bind`` request has since changed ``user``. Otherwise
            None.
        valid_until: The Unix time after which the token is certainly rejected, or None if that is unknown. It can
            differ from ``expires_at``, which applies only to this session.
        channel: The ``channel`` claim of a subscription token. Such a token is never accepted as a login.
        granted_channels: Channels that the session may subscribe to, whatever its permissions and the HTTP hooks say.
        info: The presence info for subscriptions that have none of their own.
        meta: The application's data about the session. It is sent to HTTP hooks, and never to clients.
        authenticated_at: The Unix time at which relay began to check the credential, or None if that is unknown. relay
            sets it, so that a logout also applies to the logins that were in progress.
        has_configured_authrole: Whether ``authrole`` came from the configuration, and so changes with it.
        needs_new_credential: Whether the client was told to authenticate again, so that no hook may extend the session.
        dropped_user: The user that the client logged in as, if it has dropped its name with an empty ``bind``.
        plugin_index: Which of this process's authenticator plugins accepted the client, if any. relay sets it.
        wamp_method: The method by which a WAMP client really logged in, or "" for other clients. relay sets it.
        wamp_listener: The label of the listener on which it did so.
        claimed_extra: The ``authextra`` of its HELLO as JSON, or "" if that is not passed on. Unlike ``extra``, it is
            the client's own word, and appears only in the messages of ``wamp.conventions: crossbar-exact``.
        has_guest_realm: Whether it is a guest that no authenticator has assigned to its realm.
        is_from_cookie: Whether a cookie has repeated that login.
        configured_subscriptions: Those of ``subscriptions`` that came only from a token issuer's or webhook's settings,
            and so change with them.
        has_listener_realm: Whether it has its realm from the listener, because its credential names none.
        has_default_role: Whether its role is the ``default_role`` of an authenticator procedure, which named none.
        is_helper: Whether the node itself uses it, to act for an API caller or for its own work. Such a session has no
            role, so only its permissions apply. relay sets it, and clears it in the result of every authenticator.
        plugin_name: The plugin that has opened this in-process client, or "". relay sets it, as a label for operators.
        signing_key: The fingerprint of the key in a key set (JWKS) that signed its token, or "".
        rules_digest: Identifies the role's ``rules`` that have allowed what the session holds. It is "" for no rules,
            and None if the session comes from a version that does not record them. relay sets it.
        subscription_expiries: The Unix times at which some of ``subscriptions`` end, by channel.
        client_claim: The ``client`` claim of a subscription token, which can name the only session that may use it.
        subscription_details: Those of ``subscriptions`` whose options the client's protocol may choose, by channel.
        extended_for_s: The lifetime that a refresh hook last gave the session, or None. relay sets it.
        login_id: Identifies the login to the HTTP API through which its token was presented, or is "". Signing out of
            that login ends the session. relay sets it.
    """

    user: str
    realm: str
    permissions: Permissions
    method: str
    subscriptions: tuple[str, ...] = ()
    expires_at: float | None = None
    token_id: str = ""
    device: str = ""
    expires_in: bool = False
    issued_at: float | None = None
    role: str = ""
    authrole: str = ""
    extra: Any = None
    source: str = ""
    own_permissions: bool = False
    subject: str | None = None
    valid_until: float | None = None
    channel: str = ""
    granted_channels: tuple[str, ...] = ()
    info: Any = None
    meta: Any = None
    authenticated_at: float | None = None
    has_configured_authrole: bool = False
    needs_new_credential: bool = False
    dropped_user: str = ""
    plugin_index: int | None = None
    wamp_method: str = ""
    wamp_listener: str = ""
    has_guest_realm: bool = False
    is_from_cookie: bool = False
    configured_subscriptions: tuple[str, ...] = ()
    claimed_extra: str = attrs.field(default="", repr=False)
    has_listener_realm: bool = False
    has_default_role: bool = False
    is_helper: bool = False
    plugin_name: str = ""
    signing_key: str = ""
    rules_digest: str | None = ""
    subscription_expiries: dict[str, float] | None = None
    client_claim: str = ""
    subscription_details: dict[str, SubscriptionDetails] | None = None
    extended_for_s: float | None = None
    login_id: str = ""

    @property
    def source_kind(self) -> str:
        """The type of authenticator, such as ``jwt`` or ``static``, or "" for a plugin.

        Unlike ``method``, it is never a name that the operator has chosen, so decisions about access can rely on it.
        """
        return self.source.partition(":")[0]

    @property
    def owner(self) -> str:
        """The user named in the credential.

        Revoking this user's tokens ends the session, even if the session has since been bound to another user.
        """
        return self.user if self.subject is None else self.subject

    @property
    def acting_user(self) -> str:
        """The user to decide about. Unlike ``user``, the client cannot clear it while keeping its permissions."""
        return self.user or self.dropped_user

    @property
    def known_as(self) -> str:
        """The role shown to WAMP clients, or "" for one of the node's helper sessions."""
        if self.is_helper:
            return ""
        return self.authrole or ("user" if self.acting_user else "anonymous")
