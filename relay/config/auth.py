"""The configuration of who may come in: the authenticators, and what their sessions may do."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from relay.config.types import Name, Positive, PositiveSeconds, Seconds, Secret, Section, Text

DuplicateDevice = Literal["replace", "refuse"]


class Permit(Section, frozen=True, kw_only=True):
    """The names that each action is allowed for, as patterns; everything else is denied.

    In a pattern `*` stands for one segment and a last `**` for all that follow; `{user}` is the session's own user,
    `{room}` a room that it is in.
    """

    publish: Annotated[tuple[Name, ...], Meta(description="channels to publish to")] = ()
    subscribe: Annotated[tuple[Name, ...], Meta(description="channels and patterns to subscribe to")] = ()
    push: Annotated[tuple[Name, ...], Meta(description="users, procedures and queues to push to")] = ()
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
)


class Anonymous(Section, frozen=True, kw_only=True):
    """Sessions without proof of identity."""

    enabled: Annotated[
        bool,
        Meta(
            description="accept anonymous sessions: from this machine, or from everywhere with `auth.allow_anonymous`"
        ),
    ] = True
    names: Annotated[
        bool,
        Meta(description="accept the user name that an anonymous client gives; false: refuse clients that give one"),
    ] = True
    permissions: Annotated[Permit, Meta(description="permissions of anonymous sessions")] = EVERYTHING


class StaticUser(Section, frozen=True, kw_only=True):
    """A user of the configuration. `relay config password` makes the hash."""

    name: Annotated[Name, Meta(description="the user")]
    password_scrypt: Annotated[Secret, Meta(description="hash of the password: `scrypt$N$r$p$salt$hash`")]
    realm: Annotated[Name, Meta(description="the user's realm")] = "default"
    permissions: Annotated[Permit, Meta(description="permissions of the user's sessions")] = EVERYTHING
    subscriptions: Annotated[tuple[Name, ...], Meta(description="channels that every session of the user joins")] = ()


class KeyUser(Section, frozen=True, kw_only=True):
    """A user who logs in with a key in the secure channel. `relay key make` makes one."""

    name: Annotated[Name, Meta(description="the user")]
    key: Annotated[
        str, Meta(pattern="^[A-Za-z0-9+/]{43}=$", description="the user's public key: 32 bytes of Ed25519 in base64")
    ]
    realm: Annotated[Name, Meta(description="the user's realm")] = "default"
    permissions: Annotated[Permit, Meta(description="permissions of the user's sessions")] = EVERYTHING
    subscriptions: Annotated[tuple[Name, ...], Meta(description="channels that every session of the user joins")] = ()


class WampUser(Section, frozen=True, kw_only=True):
    """A WAMP client who signs a challenge, by `wampcra`, `scram` or `cryptosign`: docs/wamp.md."""

    name: Annotated[Name, Meta(description="the user, WAMP's authid")]
    secret: Annotated[
        Secret | None,
        Meta(description="for `wampcra`: the shared secret, or what `relay config wamp-password` makes of a password"),
    ] = None
    scram: Annotated[
        Secret | None, Meta(description="for `scram`: what `relay config wamp-password` makes of a password")
    ] = None
    public_keys: Annotated[
        tuple[Annotated[str, Meta(pattern="^[0-9a-fA-F]{64}$")], ...],
        Meta(description="for `cryptosign`: keys of Ed25519, 64 hex digits each"),
    ] = ()
    realm: Annotated[Name, Meta(description="the user's realm")] = "default"
    permissions: Annotated[Permit, Meta(description="permissions of the user's sessions")] = EVERYTHING
    subscriptions: Annotated[tuple[Name, ...], Meta(description="channels that every session of the user joins")] = ()


class Jwt(Section, frozen=True, kw_only=True):
    """JSON Web Tokens of one issuer. Give exactly one of `secret`, `public_key_file` and `jwks_url`."""

    name: Annotated[Name, Meta(description="name in logs and metrics, and for `auth.order`")] = "jwt"
    algorithms: Annotated[
        tuple[Literal["HS256", "RS256", "ES256", "EdDSA", "Ed25519"], ...],
        Meta(min_length=1, description="accepted algorithms; a token's header cannot add others"),
    ]
    secret: Annotated[Secret | None, Meta(description="shared secret for HS256, at least 32 bytes")] = None
    public_key_file: Annotated[str, Meta(description="PEM file with the issuer's public key or certificate")] = ""
    jwks_url: Annotated[str, Meta(description="URL of the issuer's key set (RFC 7517)")] = ""
    jwks_cache_s: Annotated[PositiveSeconds, Meta(description="how long a fetched key set is used")] = 300.0
    jwks_timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for fetching the key set")] = 5.0
    audience: Annotated[
        str, Meta(description="required value in the claim `aud`; empty: only tokens without `aud` are accepted")
    ] = ""
    issuer: Annotated[str, Meta(description="required value of the claim `iss`; empty: not checked")] = ""
    leeway_s: Annotated[Seconds, Meta(description="tolerance for `exp`, `nbf` and `iat`")] = 5.0
    age_s_max: Annotated[
        Seconds,
        Meta(
            description="longest lifetime of a token after `iat`, whatever its `exp`; tokens then need `iat`. 0: no "
            "limit"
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
            description="claim with a role of the HTTP API (`read`, `publish`, `operate`, `admin`), which such tokens "
            "open; empty: tokens do not"
        ),
    ] = ""
    permissions: Annotated[Permit, Meta(description="permissions for tokens that name none")] = EVERYTHING
    token_bytes_max: Annotated[Positive, Meta(description="largest token")] = 8192


class CallOut(Section, frozen=True, kw_only=True):
    """A URL that decides who may log in.

    It gets the hello as JSON by POST and answers 200 with
    `{user, realm?, device?, permissions?, subscriptions?, expires_in_s?, token_id?}`, or 401 or 403 to refuse.
    """

    name: Annotated[Name, Meta(description="name in logs and metrics, and for `auth.order`")] = "http"
    url: Annotated[Text, Meta(description="`http://` or `https://` URL")]
    secret: Annotated[Secret | None, Meta(description="bearer token that relay sends with each request")] = None
    timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for the answer")] = 5.0
    pending_max: Annotated[Positive, Meta(description="requests at once")] = 256
    response_bytes_max: Annotated[Positive, Meta(description="largest answer")] = 65_536
    permissions: Annotated[Permit, Meta(description="permissions for answers that name none")] = EVERYTHING


class JanusTokens(Section, frozen=True, kw_only=True):
    """The tokens that clients of Janus bring: docs/fabrica.md."""

    key: Annotated[Secret, Meta(description="the key of AES that seals them, Janus' `account_aes_key`")]
    permissions: Annotated[Permit, Meta(description="permissions of their sessions")] = EVERYTHING
    subscriptions: Annotated[tuple[Text, ...], Meta(description="channels that their sessions are members of")] = ()


class Role(Section, frozen=True, kw_only=True):
    """What the sessions may do to which a procedure gives this role."""

    name: Annotated[Name, Meta(description="the role, WAMP's authrole")]
    permissions: Annotated[Permit, Meta(description="permissions of such sessions")] = EVERYTHING


class Procedures(Section, frozen=True, kw_only=True):
    """Procedures of clients that decide about others, as they are written for Crossbar.io: docs/wamp.md."""

    authenticator: Annotated[
        str,
        Meta(
            description="procedure that is asked about each login that nobody else knows: "
            "`(realm, authid, details)` → a role, or `{role, authid, realm, extra, secret, ticket, authorized_keys}`"
        ),
    ] = ""
    authorizer: Annotated[
        str,
        Meta(
            description="procedure that is asked about what sessions do: `(session, uri, action, options)` → true, "
            "false or `{allow, disclose, cache}`"
        ),
    ] = ""
    authorized_roles: Annotated[
        tuple[Name, ...],
        Meta(
            description="roles whose sessions the authorizer is asked about: `anonymous`, `user`, or one that the "
            "authenticator gives"
        ),
    ] = ("anonymous",)
    realm: Annotated[Name, Meta(description="realm in which both are registered")] = "default"
    roles: Annotated[
        tuple[Role, ...], Meta(description="the roles that there are; empty: any, with every permission")
    ] = ()
    timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for an answer")] = 5.0
    cached_max: Annotated[Positive, Meta(description="answers with `cache` that are kept for each session")] = 1000


class Auth(Section, frozen=True, kw_only=True):
    """Who may log in, and how."""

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
    wamp: Annotated[tuple[WampUser, ...], Meta(description="WAMP clients who sign a challenge, whatever `order`")] = ()
    janus: Annotated[JanusTokens | None, Meta(description="tokens of clients of Janus, whatever `order`")] = None
    jwt: Annotated[tuple[Jwt, ...], Meta(description="issuers of tokens")] = ()
    http: Annotated[tuple[CallOut, ...], Meta(description="URLs that decide about logins")] = ()
    procedures: Annotated[
        Procedures | None, Meta(description="procedures of WAMP clients that decide about logins and permissions")
    ] = None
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
    scrypt_threads_max: Annotated[Positive, Meta(description="passwords checked at once, each in its own thread")] = 2
    pending_max: Annotated[Positive, Meta(description="logins that wait for an answer, at once")] = 4096
    revocations_max: Annotated[Positive, Meta(description="revoked tokens and users that the node remembers")] = 100_000
    expiry_warning_s: Annotated[
        Seconds, Meta(description="how long before its token expires a client is asked for a new one")
    ] = 30.0
