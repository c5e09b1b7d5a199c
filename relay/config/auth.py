"""Settings for authentication and permissions: the ``auth`` section."""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType, field

from relay.config._credentials import AuthRole
from relay.config._http_hooks import EndpointSettings, HttpToken
from relay.config._markers import ADVANCED, DIALED, INPUT_PATH, NEEDS_RESTART, NOT_PRIVATE
from relay.config._permit_sections import DeniedChannels, SubscriberPermit
from relay.config._procedures import MethodAuthenticator, Salting, UriRule
from relay.config.types import Name, Positive, PositiveSeconds, Seconds, Secret, SecretRef, Section, Text

DuplicateDevice = Literal["replace", "refuse"]


class Permit(Section, frozen=True, kw_only=True):
    """Permissions: the name patterns for which each action is allowed. Everything else is denied.

    In a pattern, `*` matches one segment and a final `**` matches all remaining segments. `{user}` stands for the
    session's user, and `{room}` for any room that it is in.
    """

    publish: Annotated[tuple[Name, ...], Meta(description="channels to publish to")] = ()
    subscribe: Annotated[tuple[Name, ...], Meta(description="channels and patterns to subscribe to")] = ()
    push: Annotated[
        tuple[Name, ...],
        Meta(description="users and procedures to push to; a procedure needs `call` too. For queues, see `enqueue`"),
    ] = ()
    call: Annotated[tuple[Name, ...], Meta(description="procedures and users to call")] = ()
    register: Annotated[tuple[Name, ...], Meta(description="procedures to register")] = ()
    broadcast: Annotated[tuple[Name, ...], Meta(description="names of pushes to all sessions of the realm")] = ()
    presence: Annotated[tuple[Name, ...], Meta(description="channels and users whose presence is visible")] = ()
    bind: Annotated[tuple[Name, ...], Meta(description="users that the session may become (bind)")] = ()
    consume: Annotated[
        tuple[Name, ...], Meta(description="queues to consume; the user's own inbox is always allowed")
    ] = ()
    manage: Annotated[
        tuple[Name, ...],
        Meta(description="queues to inspect, pause, purge and requeue; the user's own inbox is always allowed"),
    ] = ()
    direct: Annotated[
        tuple[Name, ...], Meta(description="users to open direct paths to; each side learns the other's address")
    ] = ()
    expose: Annotated[tuple[Name, ...], Meta(description="names of tunnels to open, on a node that has `tunnels`")] = ()
    enqueue: Annotated[
        tuple[Name, ...] | UnsetType, Meta(description="queues to add messages to; if it is not set, none")
    ] = UNSET
    history: Annotated[
        tuple[Name, ...] | UnsetType,
        Meta(description="channels whose history may be read; if it is not set, `subscribe` decides"),
    ] = UNSET
    user_channels: Annotated[
        tuple[Name, ...] | UnsetType,
        Meta(
            description="channels among which one that ends in `#ann,bob` can be subscribed to by exactly those users"
        ),
    ] = UNSET
    as_subscriber: Annotated[
        SubscriberPermit | UnsetType, Meta(description="permissions that apply only while subscribed to the channel")
    ] = UNSET
    deny: Annotated[DeniedChannels | UnsetType, Meta(description="exceptions from `publish` and `subscribe`")] = UNSET
    unmetered: Annotated[
        tuple[Name, ...] | UnsetType,
        Meta(
            description="channels, queues, users and procedures for which `user_budget` is not charged; `**` lifts the "
            "whole budget. It allows no action by itself"
        ),
    ] = UNSET

    def __repr__(self) -> str:
        # Sessions identify their API key by a digest of this text, which must be the same in every version.
        values = {name: getattr(self, name) for name in self.__struct_fields__}
        fields = ", ".join(f"{name}={value!r}" for name, value in values.items() if value is not UNSET)
        return f"Permit({fields})"


EVERYTHING = Permit(
    publish=("**",),
    subscribe=("**",),
    push=("**",),
    call=("**",),
    register=("**",),
    presence=("**",),
    broadcast=("**",),
    consume=("**",),
    manage=("**",),
    direct=("**",),
    expose=("**",),
    enqueue=("**",),
)
NOTHING = Permit()


class Anonymous(Section, frozen=True, kw_only=True):
    """Settings for sessions without credentials."""

    enabled: Annotated[
        bool,
        Meta(
            description="accept anonymous sessions: from this machine, or from everywhere with `auth.allow_anonymous`"
        ),
    ] = True
    names: Annotated[
        bool | None,
        Meta(
            description="accept the user name that an anonymous client gives, without proof; false: refuse clients "
            "that give one; null: accept it only if the node has no other way to authenticate"
        ),
    ] = None
    permissions: Annotated[
        Permit | UnsetType,
        Meta(
            description="permissions of anonymous sessions; if they are not set, everything but `bind`. A node that "
            "has logins requires them"
        ),
    ] = UNSET
    authrole: AuthRole = ""
    any_realm: Annotated[
        bool,
        Meta(
            description="let anonymous clients choose their realm; false: only the listener's. For WAMP, "
            "`wamp.realms` decides"
        ),
    ] = False

    @property
    def permit(self) -> Permit:
        """The permissions that apply, whether or not they are written."""
        return EVERYTHING if self.permissions is UNSET else self.permissions


class ListenerAnonymous(Section, frozen=True, kw_only=True):
    """Sessions without credentials on one listener."""

    access: Annotated[
        Literal["off", "local", "public"],
        Meta(
            description="who may connect without credentials: nobody, this machine, or anybody. A proxy on this "
            "machine must forward its clients' addresses, or they count as this machine"
        ),
    ]
    names: Annotated[
        bool | None, Meta(description="accept the user name that a client gives; null: as in `auth.anonymous.names`")
    ] = None
    permissions: Annotated[
        Permit | None, Meta(description="permissions of anonymous sessions; null: `auth.anonymous.permissions`")
    ] = None
    authrole: Annotated[str, Meta(description="role of anonymous sessions; empty: `auth.anonymous.authrole`")] = ""

    def applied_to(self, node: Anonymous) -> Anonymous:
        """Return the listener's effective settings. Any setting that the listener omits is taken from ``node``."""
        return Anonymous(
            enabled=self.access != "off",
            names=node.names if self.names is None else self.names,
            permissions=node.permissions if self.permissions is None else self.permissions,
            authrole=self.authrole or node.authrole,
            any_realm=node.any_realm,
        )


UserRealm = Annotated[Name, Meta(description="the user's realm")]
UserPermissions = Annotated[Permit, Meta(description="permissions of the user's sessions")]
UserSubscriptions = Annotated[
    tuple[Name, ...], Meta(description="channels to which the user's sessions are subscribed automatically")
]


class StaticUser(Section, frozen=True, kw_only=True):
    """A user who logs in with a password. `relay config password` creates the hash."""

    name: Annotated[Name, Meta(description="user name")]
    password_scrypt: Annotated[
        Secret,
        Meta(
            description="hash of the password: `scrypt$N$r$p$salt$hash`, `sha256$…` from "
            "`relay config device-password`, or Mosquitto's `$6$…` or `$7$…`"
        ),
    ]
    realm: UserRealm = "default"
    permissions: UserPermissions = NOTHING
    subscriptions: UserSubscriptions = ()
    authrole: AuthRole = ""


class KeyUser(Section, frozen=True, kw_only=True):
    """A user who logs in with a public key over the secure channel. `relay key make` creates a key."""

    name: Annotated[Name, Meta(description="user name")]
    key: Annotated[
        str, Meta(pattern="^[A-Za-z0-9+/]{43}=$", description="the user's public key: 32 bytes of Ed25519 in base64")
    ]
    realm: UserRealm = "default"
    permissions: UserPermissions = NOTHING
    subscriptions: UserSubscriptions = ()
    authrole: AuthRole = ""


class WampUser(Section, frozen=True, kw_only=True):
    """A WAMP user who logs in with `wampcra`, `scram`, `cryptosign` or `ticket`. See docs/integrations/wamp.md."""

    name: Annotated[Name, Meta(description="user name (WAMP's authid)")]
    secret: Annotated[
        Secret | None,
        Meta(description="for `wampcra`: the shared secret, or the output of `relay config wamp-password`"),
    ] = None
    scram: Annotated[Secret | None, Meta(description="for `scram`: the output of `relay config wamp-password`")] = None
    public_keys: Annotated[
        tuple[Annotated[str, Meta(pattern="^[0-9a-fA-F]{64}$")], ...],
        Meta(description="for `cryptosign`: Ed25519 public keys, 64 hex digits each"),
    ] = ()
    realm: UserRealm = "default"
    permissions: UserPermissions = NOTHING
    subscriptions: UserSubscriptions = ()
    authrole: AuthRole = ""
    ticket: Annotated[Secret | None, Meta(description="for `ticket`: the ticket itself")] = None
    salting: Annotated[
        Salting | None, Meta(description="for `wampcra`: makes `secret` a password from which the key is derived")
    ] = None
    listeners: Annotated[tuple[Text, ...], Meta(description="listeners on which the user may log in; empty: all")] = ()


class Jwt(Section, frozen=True, kw_only=True):
    """Authentication with JSON Web Tokens from one issuer.

    Set exactly one of `secret`, `public_key`, `public_key_file` and `jwks_url`.
    """

    name: Annotated[Name, Meta(description="name in logs and metrics, and for `auth.order`")] = "jwt"
    algorithms: Annotated[
        tuple[
            Literal[
                "HS256",
                "HS384",
                "HS512",
                "RS256",
                "RS384",
                "RS512",
                "PS256",
                "PS384",
                "PS512",
                "ES256",
                "ES384",
                "ES512",
                "EdDSA",
                "Ed25519",
            ],
            ...,
        ],
        Meta(min_length=1, description="accepted algorithms; a token's header cannot add others"),
    ]
    secret: Annotated[
        Secret | None, Meta(description="shared secret for HS256, HS384 and HS512, at least 32 bytes")
    ] = None
    allow_short_secret: Annotated[
        bool, Meta(description="accept a shorter `secret`, although anyone who has a token can try to guess it")
    ] = False
    public_key: Annotated[str, Meta(description="the issuer's public key or certificate as PEM text")] = ""
    public_key_file: Annotated[
        str, Meta(description="PEM file with the issuer's public key or certificate"), INPUT_PATH, NOT_PRIVATE
    ] = ""
    jwks_url: Annotated[str | SecretRef, Meta(description="URL of the issuer's key set (RFC 7517)"), DIALED] = ""
    jwks_cache_s: Annotated[PositiveSeconds, Meta(description="how often the key set is fetched again")] = 300.0
    jwks_timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for fetching the key set"), ADVANCED] = 5.0
    audience: Annotated[
        str | tuple[Text, ...],
        Meta(
            description="required value in the claim `aud`, or a list of which one is required; empty: "
            "only tokens without `aud` are accepted"
        ),
    ] = ""
    allow_any_audience: Annotated[
        bool, Meta(description="without `audience`, also accept tokens that were issued for other services")
    ] = False
    token_kind: Annotated[
        Literal["any", "login", "subscription"],
        Meta(description="tokens that this entry accepts; subscription tokens are those with the claim `channel`"),
    ] = "any"
    channel_spelling: Annotated[
        Literal["relay", "centrifuge"],
        Meta(description="how this issuer writes the claim `channel`: as `chat.team` or as `chat:team`"),
    ] = "relay"
    issuer: Annotated[str, Meta(description="required value of the claim `iss`; empty: not checked")] = ""
    required_claims: Annotated[
        dict[str, str | bool | Annotated[tuple[str, ...], Meta(min_length=1)]],
        Meta(description="claims that a token must have, each with its value or a list of accepted values"),
    ] = field(default_factory=dict)
    leeway_s: Annotated[Seconds, Meta(description="tolerance for `exp`, `nbf` and `iat`")] = 5.0
    require_expiry: Annotated[
        bool, Meta(description="refuse tokens without `exp`, unless `age_s_max` limits their lifetime")
    ] = True
    age_s_max: Annotated[
        Seconds,
        Meta(
            description="longest lifetime of a token after `iat`, whatever its `exp`; tokens then need `iat`. 0: no "
            "limit"
        ),
    ] = 0.0
    lifetime_s: Annotated[
        Seconds,
        Meta(
            description="for tokens without `iat`: how long before its `exp` the issuer signs each one. 0: unknown, so "
            "a logout refuses all of the user's tokens that have no `iat`"
        ),
    ] = 0.0
    user_claim: Annotated[Text, Meta(description="claim that names the user")] = "sub"
    realm_claim: Annotated[
        Text, Meta(description="claim that names the realm; tokens without it use the listener's realm")
    ] = "realm"
    permissions_claim: Annotated[
        Text, Meta(description="claim with an object like `permissions`; tokens without it use `permissions` below")
    ] = "permissions"
    subscriptions_claim: Annotated[Text, Meta(description="claim with a list of channels that the session joins")] = (
        "subscriptions"
    )
    role_claim: Annotated[
        str,
        Meta(
            description="claim that grants a role in the HTTP API (`read`, `publish`, `operate`, `admin`); empty: "
            "tokens give no access to the API"
        ),
    ] = ""
    permissions: Annotated[Permit, Meta(description="permissions for tokens that name none")] = NOTHING
    guest_permissions: Annotated[
        Permit | None, Meta(description="replaces `permissions` for tokens without a user; null: they are rejected")
    ] = None
    subscriptions: Annotated[
        tuple[Name, ...], Meta(description="channels that each user's session joins; they may contain `{user}`")
    ] = ()
    granted_channels_claims: Annotated[
        tuple[Text, ...],
        Meta(
            description="claims whose items or keys are channels that the session may subscribe to, written as `chat:1`"
        ),
    ] = ()
    meta_claim: Annotated[str, Meta(description="claim that HTTP hooks receive as `meta`; empty: none")] = ""
    token_bytes_max: Annotated[Positive, Meta(description="largest token"), ADVANCED] = 8192
    authrole: Annotated[
        str, Meta(description="role of users whose token names none, for WAMP and the authorizer; empty: `user`")
    ] = ""
    authrole_claim: Annotated[str, Meta(description="claim that replaces `authrole`; empty: none")] = ""


class CallOut(EndpointSettings, frozen=True, kw_only=True):
    """An auth webhook: a URL that decides who may log in.

    relay posts the client's handshake request (hello) to the URL as JSON. The webhook responds with 401 or 403 to
    reject the client, or with 200 and `{user, realm?, device?, permissions?, subscriptions?, expires_in_s?, token_id?}`
    to accept it.
    """

    name: Annotated[Name, Meta(description="name in logs and metrics, and for `auth.order`")] = "http"
    permissions: Annotated[Permit, Meta(description="permissions to use if the response has none")] = NOTHING
    guest_permissions: Annotated[
        Permit | None, Meta(description="replaces `permissions` if the response has an empty user")
    ] = None
    subscriptions: Annotated[
        tuple[Name, ...], Meta(description="channels that each user's session joins; they may contain `{user}`")
    ] = ()
    authrole: Annotated[str, Meta(description="role of users if the response has no `authrole`; empty: `user`")] = ""


class JanusTokens(Section, frozen=True, kw_only=True):
    """Authentication with the tokens of Janus clients. See docs/integrations/fabrica.md."""

    key: Annotated[Secret, Meta(description="AES key that encrypts the tokens (Janus' `account_aes_key`)")]
    permissions: Annotated[Permit, Meta(description="permissions of sessions with these tokens")] = NOTHING
    subscriptions: Annotated[
        tuple[Text, ...], Meta(description="channels to which these sessions are subscribed automatically")
    ] = ()
    authrole: AuthRole = ""


class Role(Section, frozen=True, kw_only=True):
    """A role: its permissions if an authenticator procedure assigns it, and further checks for all its sessions."""

    name: Annotated[Name, Meta(description="role name (WAMP's authrole)")]
    permissions: Annotated[
        Permit | UnsetType,
        Meta(
            description="permissions of sessions with this role; if they are not set, rules or an authorizer must "
            "restrict it"
        ),
    ] = UNSET
    realm: Annotated[str, Meta(description="realm in which the role exists; empty: all")] = ""
    authorizer: Annotated[
        str, Meta(description="procedure in the session's realm that must approve each action of this role")
    ] = ""
    rules: Annotated[
        tuple[UriRule, ...], Meta(description="instead of `authorizer`: rules that must allow each action of this role")
    ] = ()

    @property
    def permit(self) -> Permit:
        """The permissions that apply, whether or not they are written."""
        return EVERYTHING if self.permissions is UNSET else self.permissions


class Procedures(Section, frozen=True, kw_only=True):
    """Crossbar.io-style dynamic authentication and authorization by WAMP procedures. See docs/integrations/wamp.md."""

    authenticator: Annotated[
        str,
        Meta(
            description="procedure called for each login that no other authenticator recognizes: `(realm, authid, "
            "details)` → a role, or `{role, authid, realm, extra, secret, ticket, authorized_keys, pubkey}`"
        ),
    ] = ""
    authorizer: Annotated[
        str,
        Meta(
            description="procedure called to authorize each action: `(session, uri, action, options)` → true, false "
            "or `{allow, disclose, cache}`"
        ),
    ] = ""
    authorized_roles: Annotated[
        tuple[Name, ...],
        Meta(
            description="roles whose actions the authorizer checks: `anonymous`, `user`, the `authrole` of a "
            "credential, or a role that the authenticator assigns. It is required with `authorizer`"
        ),
    ] = ()
    realm: Annotated[Name, Meta(description="realm in which both procedures are registered")] = "default"
    roles: Annotated[
        tuple[Role, ...], Meta(description="valid roles; empty: any role in `authorized_roles` is accepted")
    ] = ()
    timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for a reply")] = 5.0
    cached_max: Annotated[
        Positive, Meta(description="authorizer results with `cache` that are kept for each session"), ADVANCED
    ] = 1000
    methods: Annotated[
        tuple[Literal["ticket", "wampcra", "cryptosign", "scram", "SCRAM-SHA-256", "anonymous"], ...],
        Meta(
            description="logins that the authenticator is asked about; `ticket` includes the passwords of all "
            "protocols, and `anonymous` lets it decide about the clients that anonymous access admits"
        ),
    ] = ("ticket", "wampcra", "cryptosign", "scram", "SCRAM-SHA-256")
    authenticators: Annotated[
        tuple[MethodAuthenticator, ...],
        Meta(description="instead of `authenticator`: one procedure for each method of WAMP, and each listener"),
    ] = ()
    headers: Annotated[
        tuple[HttpToken, ...], Meta(description="headers of a WebSocket's request that authenticators receive")
    ] = ("Authorization", "Cookie", "Origin", "User-Agent")

    @property
    def has_authenticator(self) -> bool:
        """Whether any procedure decides about logins."""
        return bool(self.authenticator or self.authenticators)

    def find_role(self, name: str, realm: str) -> Role | None:
        """Return the last entry of ``roles`` for the role ``name`` in ``realm``, or None."""
        return next((role for role in reversed(self.roles) if role.name == name and role.realm in ("", realm)), None)


class Auth(Section, frozen=True, kw_only=True):
    """Authentication methods and their limits."""

    order: Annotated[
        tuple[Text, ...],
        Meta(
            description="authenticators, in the order in which they are tried: `key`, `static`, `jwt`, `http`, "
            "`procedure`, `anonymous`, or the name of one entry of `jwt` or `http`. Plugins come first. "
            "`anonymous-if-alone` means `anonymous` if `auth` configures no other, or if `allow_anonymous` is true"
        ),
    ] = ("key", "static", "jwt", "http", "procedure", "anonymous-if-alone")
    keys: Annotated[tuple[KeyUser, ...], Meta(description="users who log in with their key in the secure channel")] = ()
    static: Annotated[tuple[StaticUser, ...], Meta(description="users with passwords")] = ()
    wamp: Annotated[
        tuple[WampUser, ...], Meta(description="WAMP users who log in by challenge-response, regardless of `order`")
    ] = ()
    janus: Annotated[
        JanusTokens | None, Meta(description="tokens of Janus clients, accepted regardless of `order`")
    ] = None
    jwt: Annotated[tuple[Jwt, ...], Meta(description="JWT issuers")] = ()
    http: Annotated[tuple[CallOut, ...], Meta(description="auth webhooks: URLs that decide who may log in")] = ()
    procedures: Annotated[
        Procedures | None, Meta(description="WAMP procedures that authenticate and authorize clients")
    ] = None
    required_roles: Annotated[
        tuple[Name, ...],
        Meta(
            description="roles that grant nothing in a realm for which `procedures.roles` has no entry, even if no "
            "other realm has rules or an authorizer for them"
        ),
    ] = ()
    anonymous: Anonymous = Anonymous()
    allow_anonymous: Annotated[
        bool,
        Meta(
            description="accept anonymous sessions from other machines, too; if false, the node refuses to start with "
            "a listener that would do so"
        ),
    ] = False
    duplicate_device: Annotated[
        DuplicateDevice,
        Meta(
            description="what happens when a user's device connects a second time: `replace` the first session or "
            "`refuse` the second"
        ),
    ] = "replace"
    scrypt_threads_max: Annotated[
        Positive, Meta(description="concurrent password checks, each in its own thread"), NEEDS_RESTART, ADVANCED
    ] = 2
    pending_max: Annotated[Positive, Meta(description="logins that may be waiting for an authenticator"), ADVANCED] = (
        4096
    )
    revocations_max: Annotated[
        Positive, Meta(description="revoked token IDs; also, the logouts beyond which older ones are packed")
    ] = 100_000
    logout_s_min: Annotated[
        Seconds,
        Meta(description="the shortest time before a logout is packed or deleted"),
    ] = 86_400.0
    expiry_warning_s: Annotated[
        Seconds, Meta(description="how long before its token expires a client is asked for a new one")
    ] = 30.0

    def lacks_role(self, name: str, realm: str) -> bool:
        """Return whether ``realm`` has no entry for the role ``name``, although its permissions rely on one.

        They do if it has rules or an authorizer in another realm, or is one of the ``required_roles``.
        """
        procedures = self.procedures
        if procedures is None:
            return name in self.required_roles
        if procedures.find_role(name, realm) is not None:
            return False
        is_checked = any(role.name == name and (role.authorizer or role.rules) for role in procedures.roles)
        return is_checked or name in self.required_roles
