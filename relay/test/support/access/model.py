"""The manual's rules of access: who may log in, what a session may do, and when that ends.

This module imports nothing from relay. Change it only together with the manual, whose pages its docstrings name.
"""

from dataclasses import dataclass, field, replace

USERS = ("ann", "bob", "eve")
STATIC_USER = "ann"
PROCEDURE_USERS = ("ann", "bob")
PROCEDURE_ROLE = "member"
REALMS = ("default", "acme")
CHANNELS = ("room.a", "room.staff", "dm.chat#ann,bob", "dm.all", "user.ann", "news")
QUEUE = "jobs"
PROCEDURE = "app.note"
PROVIDER = "service"
READ_GUARDS = {"chats": (("dm.*", "news"), ("eve", "")), "rooms": (("room.*", "news"), ("bob",))}
"""For each plugin with ``before_read``, its ``read_names`` and the users whom it refuses."""
PATTERNS = ("room.*", "dm.*", "**")
PROOFS = {"ticket": ("", "ticket", "secret"), "wampcra": ("secret",), "cryptosign": ("authorized_keys", "pubkey")}
"""For each WAMP method, the results of the authenticator procedure against which it can be checked (wamp.md)."""


@dataclass(frozen=True)
class Configuration:
    """The settings that a reload can change.

    Attributes:
        order: The authenticators. Those that it does not name are not configured.
        permissions: The permissions of each authenticator's users, and of ``guest``. None leaves them out.
        key: The number of the key with which tokens are verified.
        password: The number of the static user's password.
        guest_tokens: Whether the token issuer has ``guest_permissions``.
        require_expiry: That setting, or None if it is left out.
        budget: ``ample``, ``empty`` if it has no room for any message, or "" if there is no ``user_budget``.
    """

    order: tuple
    permissions: dict
    key: int = 0
    password: int = 0
    guest_tokens: bool = False
    require_expiry: bool | None = None
    budget: str = ""


@dataclass(frozen=True)
class Policy:
    """How the application's views and procedures decide, and which roles they decide about.

    Attributes:
        admits_guests: Whether the login view treats a request without a valid cookie as a guest's.
        proof: The credential that the authenticator procedure returns, or "" if it compares tickets itself.
        methods: The methods that the procedure is asked about, or None for the default.
        refused_user: The user whom the hooks refuse. It is "" for guests.
        approval: The subscribe hook's response to everybody else.
        roles: The role that is configured for each authenticator's users, if any.
        authorized_roles: The roles that the authorizer is asked about.
        role_claim: The claim from which the HTTP API takes a token's role. Tokens have it in ``api_role``.
    """

    admits_guests: bool
    proof: str
    methods: tuple | None
    refused_user: str
    approval: dict
    roles: dict
    authorized_roles: tuple
    role_claim: str

    def hook_approves(self, user, channel):
        return user != self.refused_user and (channel != "room.staff" or user == "ann")

    def authorizer_approves(self, name):
        return name != "news"


@dataclass(frozen=True)
class Credential:
    """What a client presents.

    Attributes:
        kind: ``token``, ``password``, ``cookie``, ``wampcra``, ``cryptosign``, ``cryptosign2`` or ``nothing``.
        flaw: ``forged`` for a wrong secret, ``expired``, or "".
        secret: The number of its key or password.
        serial: Counts credentials in the order in which they are issued.
        is_endless: Whether it is a token without the claim ``exp``.
        client: The session ID in a subscription token's claim ``client``, or "".
    """

    kind: str
    user: str = ""
    flaw: str = ""
    realm: str = "default"
    permissions: dict | None = None
    channel: str = ""
    secret: int = 0
    serial: int = 0
    is_endless: bool = False
    client: str = ""

    @property
    def method(self):
        return {"password": "ticket", "cryptosign2": "cryptosign"}.get(self.kind, self.kind)

    def __repr__(self):
        return repr({name: value for name, value in vars(self).items() if value})


NOTHING = Credential("nothing")


@dataclass(frozen=True)
class Identity:
    """The outcome of a login: the authenticator that accepted it, and the credential that it verified."""

    authenticator: str
    credential: Credential

    @property
    def user(self):
        return self.credential.user


@dataclass
class Subscription:
    """A subscription, with the token that admitted it, or the user for whom a hook approved or an operator made it."""

    token: Credential | None = None
    approved_for: str | None = None
    watches: bool = False
    made_for: str | None = None


@dataclass(eq=False)
class Session:
    """A session. ``user`` differs from the identity's after a ``bind`` without a token. ``id`` may be unknown.

    Attributes:
        views: The subscription token of each view of last values, or None if it has none.
        awaits_permissions: Whether it was restored with subscriptions, but without any permission.
    """

    identity: Identity
    user: str
    subscriptions: dict = field(default_factory=dict)
    is_open: bool = True
    id: str = ""
    views: dict = field(default_factory=dict)
    awaits_permissions: bool = False

    @property
    def realm(self):
        return self.identity.credential.realm

    @property
    def known_as(self):
        """The name that hooks get. An empty ``bind`` does not hide it from them."""
        return self.user or self.identity.user


def is_pattern(name):
    return "*" in name


def covers(pattern, name):
    """Return whether ``pattern`` matches every channel that the name or pattern ``name`` matches."""
    if pattern == "**":
        return True
    if pattern.endswith((".*", ".**")):
        return name.startswith(pattern.rstrip("*"))
    return pattern == name


def any_covers(patterns, name):
    return any(covers(pattern, name) for pattern in patterns)


def any_overlaps(patterns, name):
    """Return whether a channel matches both. Of the patterns used here, two that overlap are always nested."""
    return any(covers(pattern, name) or covers(name, pattern) for pattern in patterns)


class Permissions:
    """A ``permissions`` section, for one user (permissions.md)."""

    def __init__(self, section, user):
        self._section = section
        self._user = user

    def has(self, key):
        return key in self._section

    def is_empty(self):
        return not any(self._section.values())

    def patterns(self, *path):
        value = self._section
        for key in path:
            value = value.get(key, {})
        if not self._user and path[0] != "deny":
            value = [pattern for pattern in value if "{user}" not in pattern]
        return [pattern.format(user=self._user) for pattern in value]

    def denies_by_user(self):
        return any("{user}" in pattern for patterns in self._section.get("deny", {}).values() for pattern in patterns)

    def lists(self, name, *path):
        return any_covers(self.patterns(*path), name)

    def is_user_channel(self, name):
        return "#" in name and self.lists(name, "user_channels")

    def excludes(self, channel):
        """Return whether ``deny`` or ``user_channels`` keeps the user out of a channel."""
        if self.lists(channel, "deny", "subscribe"):
            return True
        return self.is_user_channel(channel) and self._user not in channel.partition("#")[2].split(",")

    def may_subscribe(self, name):
        if self.excludes(name):
            return False
        if is_pattern(name) and any_overlaps(self.patterns("user_channels"), name):
            return False
        return self.is_user_channel(name) or self.lists(name, "subscribe")


class Model:
    """The state of a deployment.

    ``hooks`` has the ``names`` of the ``subscribe`` and ``publish`` hooks, and may name ``READ_GUARDS`` in ``plugins``.
    """

    def __init__(self, configuration, hooks, policy):
        self.configuration = configuration
        self.hooks = hooks
        self.policy = policy
        self._serial = 0
        self._revoked_tokens = set()
        self._logouts = {}

    # Credentials (authentication.md)

    def issue(self, credential):
        """Return ``credential`` as it is issued now, with the current key or password."""
        self._serial += 1
        secret = self.configuration.key if credential.kind == "token" else self.configuration.password
        return replace(credential, serial=self._serial, secret=secret)

    def revoke(self, token):
        self._revoked_tokens.add(token.serial)

    def log_out(self, realm, user, sessions):
        self._logouts[realm, user] = self._serial
        for session in sessions:
            if (session.realm, session.user) == (realm, user):
                session.is_open = False

    def _is_revoked(self, credential):
        last_revoked = self._logouts.get((credential.realm, credential.user), -1)
        return credential.serial <= last_revoked or credential.serial in self._revoked_tokens

    def _is_signed(self, token):
        return token.flaw != "forged" and token.secret == self.configuration.key

    def _is_valid_token(self, token):
        if not self._is_signed(token) or token.flaw == "expired" or self._is_revoked(token):
            return False
        if token.is_endless and self.configuration.require_expiry is not False:
            return False
        return bool(token.user) or self.configuration.guest_tokens

    def authenticate(self, credential):
        """Return the identity that the first authenticator to handle ``credential`` gives it, or None."""
        is_challenge = credential.method in ("wampcra", "cryptosign")
        if is_challenge and not self._asks_procedure(credential.method):
            return None  # auth.wamp handles it, and knows none of these users.
        handlers = [name for name in self.configuration.order if self._handles(name, credential)]
        if not handlers:
            return None
        authenticator = handlers[0]
        if self._verifies(authenticator, credential):
            return None if self._is_revoked(credential) else Identity(authenticator, credential)
        if authenticator == "http" and self.policy.admits_guests:
            return Identity(authenticator, NOTHING)
        if authenticator == "anonymous" and not self._asks_procedure("anonymous"):  # The procedure rejects guests.
            return Identity(authenticator, NOTHING)
        return None

    def _asks_procedure(self, method):
        methods = self.policy.methods or PROOFS
        return "procedure" in self.configuration.order and method in methods

    def _handles(self, authenticator, credential):
        match authenticator:
            case "static":
                return credential.method in PROOFS and credential.user == STATIC_USER
            case "jwt":
                return credential.kind == "token" and self._is_signed(credential)
            case "procedure":
                return self._asks_procedure(credential.method)
            case "anonymous":
                return credential.kind in ("nothing", "cookie")
        return True

    def _verifies(self, authenticator, credential):
        if credential.flaw:
            return False
        match authenticator:
            case "static":
                return credential.kind == "password"
            case "jwt":
                return self._is_valid_token(credential) and not credential.channel
            case "procedure":
                return credential.user in PROCEDURE_USERS and self.policy.proof in PROOFS[credential.method]
            case "http":
                return credential.kind == "cookie"
        return False

    # Changes of identity and configuration (permissions.md, "When a credential ends")

    def _credential_holds(self, session):
        identity = session.identity
        if identity.authenticator not in self.configuration.order:
            return False
        if session.user not in ("", identity.user) and not self._permissions(session).lists(session.user, "bind"):
            return False
        if identity.authenticator == "jwt":
            return self._is_valid_token(identity.credential)
        if identity.authenticator == "static" and identity.credential.secret != self.configuration.password:
            return False
        return not self._is_revoked(identity.credential)

    def refresh(self, session, token):
        return token.user == session.user and self.bind(session, token)

    def bind(self, session, token):
        identity = self.authenticate(token)
        if identity is None or identity.credential != token or token.realm != session.realm:
            return False
        session.identity = identity
        session.user = identity.user
        return True

    def bind_name(self, session, user):
        is_allowed = self._permissions(session).lists(user, "bind") if user else self._may_drop_user(session)
        if is_allowed:
            session.user = user
        return is_allowed

    def _may_drop_user(self, session):
        """Decide about an empty ``bind`` (authentication.md, "Changing a session's token or user")."""
        if not session.user:
            return True
        user = session.identity.user or session.user
        permissions = self._permissions(replace(session, user=user))
        if session.identity.user and permissions.denies_by_user():
            return False
        return permissions.lists(user, "bind")

    def check_again(self, session):
        """End the session, or those of its subscriptions, whose reason no longer holds."""
        session.is_open &= self._credential_holds(session)
        for name, subscription in list(session.subscriptions.items()):
            if not self._still_holds(session, name, subscription):
                del session.subscriptions[name]

    def restore(self, session):
        """Ask a new hook about a stored session's subscriptions (http-hooks.md, "How long an approval lasts")."""
        session.awaits_permissions = bool(session.subscriptions) and self._permissions(session).is_empty()
        for name, subscription in session.subscriptions.items():
            if self._needs_approval(session, name) and self._hook_approves(session, name):
                subscription.approved_for = session.user
        self.check_again(session)

    def may_continue(self, session, identity):
        """Return whether a login may continue a stored session. None may end one that only lacks its permissions."""
        if not (session.is_open and session.awaits_permissions and identity.user == session.user):
            return True
        return not self._permissions(Session(identity, identity.user)).is_empty()

    def _still_holds(self, session, name, subscription):
        if subscription.made_for is not None:
            return subscription.made_for == session.user
        if not self._authorizer_approves(session, name):
            return False
        if subscription.watches and not self.sees_joins(session, name):
            return False
        if subscription.token is not None:
            return self._token_opens(session, subscription.token, name)
        if self._needs_approval(session, name) and subscription.approved_for != session.user:
            return False
        return self._permissions(session).may_subscribe(name)

    # Requests (permissions.md, http-hooks.md, wamp.md)

    def _permissions(self, session):
        identity = session.identity
        configured = self.configuration.permissions[identity.authenticator if identity.user else "guest"] or {}
        own = identity.credential.permissions
        return Permissions(configured if own is None else own, session.user)

    def _authorizer_approves(self, session, name):
        identity = session.identity
        roles = {**self.policy.roles, "procedure": PROCEDURE_ROLE} if identity.user else {}
        role = roles.get(identity.authenticator, "user" if session.known_as else "anonymous")
        return role not in self.policy.authorized_roles or self.policy.authorizer_approves(name)

    def _needs_approval(self, session, name):
        is_guarded = any_overlaps(self.hooks["subscribe"], name) or bool(self._plugins_refusals(name))
        return is_guarded and not self._permissions(session).is_user_channel(name)

    def _plugins_refusals(self, name):
        """Return the refused users of each plugin that guards ``name`` (plugin-behavior.md, "Guarding channels")."""
        guards = [READ_GUARDS[plugin] for plugin in self.hooks.get("plugins", ())]
        return [refused for read_names, refused in guards if any_overlaps(read_names, name)]

    def _hook_approves(self, session, name):
        if not self._needs_approval(session, name):
            return True
        if is_pattern(name) or any(session.known_as in refused for refused in self._plugins_refusals(name)):
            return False
        return not any_covers(self.hooks["subscribe"], name) or self.policy.hook_approves(session.known_as, name)

    def _token_opens(self, session, token, name):
        is_own = token.user in (session.user, "") and token.realm == session.realm
        return is_own and token.channel == name and self._is_valid_token(token)

    def subscribe(self, session, name, token=None, watches=False):
        if token is not None:
            is_for_this_session = token.client in ("", session.id)  # See the claims in centrifuge.md.
            is_allowed = is_for_this_session and self._token_opens(session, token, name)
            subscription = Subscription(token)
        else:
            is_allowed = self._permissions(session).may_subscribe(name) and self._hook_approves(session, name)
            approved_for = session.user if self._needs_approval(session, name) else None
            subscription = Subscription(approved_for=approved_for, watches=watches)
        if not is_allowed or not self._authorizer_approves(session, name):
            return False
        session.subscriptions[name] = subscription
        return True

    def subscribe_as_operator(self, session, channel):
        """Run ``channel.subscribe`` for one session, which keeps a subscription that it has (centrifuge.md)."""
        session.subscriptions.setdefault(channel, Subscription(made_for=session.user))

    def watch(self, session, name):
        """Subscribe with presence events (presence.md)."""
        return self._may_watch(session, name) and self.subscribe(session, name, watches=True)

    def _may_watch(self, session, name):
        permissions = self._permissions(session)
        overlaps_deny = any_overlaps(permissions.patterns("deny", "subscribe"), name)
        as_subscriber = permissions.lists(name, "as_subscriber", "presence") and not overlaps_deny
        return as_subscriber or permissions.lists(name, "presence")

    def subscribe_to_filter(self, session, pattern):
        """Subscribe to as much of an MQTT filter as the session may read, unless that omits topics (mqtt.md)."""
        permissions = self._permissions(session)
        permitted = permissions.patterns("subscribe")
        parts = [pattern] if any_covers(permitted, pattern) else [part for part in permitted if covers(pattern, part)]
        parts = [part for part in parts if not any_covers(permissions.patterns("deny", "subscribe"), part)]

        before = dict(session.subscriptions)
        refused = [part for part in parts if not self.subscribe(session, part)]
        if any(map(is_pattern, refused)):
            session.subscriptions = before
            return False
        return len(refused) < len(parts)

    def may_share(self, session, name):
        """Return whether the session may join a shared subscription, for which its other subscriptions do not count."""
        return self.may_read(replace(session, subscriptions={}), "last_values", name)

    def receives(self, session, channel):
        if channel in session.subscriptions:
            return True
        return any_covers(session.subscriptions, channel) and not self._permissions(session).excludes(channel)

    def keeps_queued(self, session, channel):
        """Return whether a queued message survives a new login. The authorizer is not asked about it again."""
        if self.receives(session, channel):
            return True
        return self._permissions(session).may_subscribe(channel) and self._hook_approves(session, channel)

    def sees_joins(self, session, channel):
        may_watch = self._may_watch(session, channel) or self.is_permitted_to_read(session, "presence", channel)
        return may_watch and self.receives(session, channel)

    def may_publish(self, session, channel):
        if any_covers(self.hooks["publish"], channel) and not self.policy.hook_approves(session.known_as, channel):
            return False
        if not self._budget_allows(session, channel):  # Every channel has a history.
            return False
        return self.is_permitted_to_publish(session, channel) and self._authorizer_approves(session, channel)

    def may_enqueue(self, session):
        return self._permissions(session).lists(QUEUE, "enqueue") and self._budget_allows(session, QUEUE)

    def may_run_by_push(self, session):
        """Return whether a push may run ``PROCEDURE``, by its name or through its provider (permissions.md)."""
        permissions = self._permissions(session)
        return permissions.lists(PROCEDURE, "push") and permissions.lists(PROCEDURE, "call")

    def _budget_allows(self, session, name):
        """Return whether ``user_budget`` lets the session store a message under ``name`` (overload.md)."""
        return self.configuration.budget != "empty" or self._permissions(session).lists(name, "unmetered")

    def is_permitted_to_publish(self, session, channel):
        """Like ``may_publish``, but without asking the application."""
        subscription = session.subscriptions.get(channel)
        token = subscription and subscription.token
        if token and Permissions(token.permissions or {}, session.user).lists(channel, "publish"):
            return True
        permissions = self._permissions(session)
        if permissions.lists(channel, "deny", "publish"):
            return False
        as_subscriber = subscription is not None and permissions.lists(channel, "as_subscriber", "publish")
        return as_subscriber or permissions.lists(channel, "publish")

    def may_read(self, session, what, name):
        """Return whether the session may read a channel's ``history``, ``presence`` or ``last_values``."""
        if name not in session.subscriptions and not self._hook_approves(session, name):
            return False
        return self.is_permitted_to_read(session, what, name) and self._authorizer_approves(session, name)

    def viewed_channels(self, session, name, token=None):
        """Return the channels that a view of last values shows now, or None if it is refused (delivery.md, "Views")."""
        permissions = self._permissions(session)
        if token is not None:
            is_own = token.user == session.user and token.client in ("", session.id)
            is_allowed = is_own and self._token_opens(session, token, name)
        else:
            may_subscribe = permissions.may_subscribe(name) and self._hook_approves(session, name)
            is_allowed = may_subscribe or self.may_read(session, "last_values", name)
        if not is_allowed or not self._authorizer_approves(session, name):
            return None
        if not is_pattern(name):
            return {name}
        return {channel for channel in CHANNELS if covers(name, channel) and not permissions.excludes(channel)}

    def meta_api_may_show(self, session, what, channel):
        """Like ``may_read``, but a subscription replaces the approval of a member list (wamp.md)."""
        if what == "presence" and channel in session.subscriptions:
            return self.is_permitted_to_read(session, what, channel)
        return self.may_read(session, what, channel)

    def is_permitted_to_read(self, session, what, name):
        """Like ``may_read``, but without asking the application."""
        permissions = self._permissions(session)
        subscription = session.subscriptions.get(name)
        has_token = subscription is not None and subscription.token is not None
        is_by_operator = subscription is not None and subscription.made_for is not None
        if permissions.excludes(name) and not (has_token or is_by_operator):
            return False
        if subscription is not None and not is_pattern(name) and permissions.lists(name, "as_subscriber", what):
            return True
        if what == "presence":
            return permissions.lists(name, "presence") or (has_token and not permissions.has("as_subscriber"))
        if what == "history" and permissions.has("history"):
            return permissions.lists(name, "history")
        if is_pattern(name) and any_overlaps(permissions.patterns("deny", "subscribe"), name):
            return False
        return has_token or permissions.may_subscribe(name)
