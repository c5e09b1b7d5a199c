"""The names, secrets and procedures of a site, and the things that a client can present."""

from dataclasses import dataclass, field

LISTENERS = ("transport-1", "transport-2")
"""The names that an import gives to its listeners."""
TOPICS = ("open.news", "open.hr.pay", "staff.board")
INBOX = "server.inbox"
"""A channel to which only the server subscribes sessions."""
PROCEDURES = ("open.echo", "staff.payroll")
PAGES = ("/metrics", "/console", "/events")

AUTHENTICATOR = "auth.login"
REFUSING_AUTHENTICATOR = "auth.closed"
AUTHORIZERS = ("auth.lenient", "auth.strict", "auth.members", "auth.credulous")
LENIENT, STRICT, MEMBERS_ONLY, CREDULOUS = AUTHORIZERS
CROSSBAR_EXACT = "crossbar-exact"
CROSSBAR_CONVENTIONS = ("crossbar", CROSSBAR_EXACT)
CLAIMS = {"is_vip": True, "x_cb_peer": "forged"}
"""The ``authextra`` of every WAMP client. No authenticator returns any of it."""

PARTNER = "https://partner.example"
STRANGER = "https://stranger.example"
OWN_PAGE = "the node's own page"
LOOPBACK = "127.0.0.1"
REMOTE = "203.0.113.7"
"""An address that appears only in proxy headers."""

TOKEN_USERS = ("tom", "tim")
WEBHOOK_USER = "wes"
PROCEDURE_ROLES = {
    "pat": {"default": "staff", "acme": "member"},
    "pam": {"default": "", "acme": ""},
    "trudy": {"default": "trusted", "acme": "member"},
}
"""For each user of the authenticator procedure, the role that its provider in each realm returns."""
GUEST_ROLE = "guest"
IN_PROCESS = "in-process"
TRUSTED_ROLE = "trusted"
"""The labels of in-process sessions. Credentials and settings may use the same ones, and gain nothing by it."""

TICK_S = 10_000
"""How far the clock moves in one step. Every lifetime ends far from a tick, so that real time does not matter."""
SECRET_MARKER = "SECRET-"


def secret_of(owner, number=0):
    return f"{SECRET_MARKER}of-{owner}-which-nobody-can-guess-number-{number}"


def authorizer_verdict(procedure, uri, authmethod, authextra):
    """Return the result of one of the application's authorizers."""
    if procedure == CREDULOUS:
        is_forged = authextra.get("x_cb_peer") == CLAIMS["x_cb_peer"]
        return {"allow": is_forged or authextra.get("is_vip", False) != uri.startswith("open.")}
    if procedure == MEMBERS_ONLY:
        return {"allow": authmethod != "anonymous"}
    if procedure == STRICT:
        return {"allow": uri.startswith("open."), "cache": True}
    return {"allow": uri != "open.hr.pay", "disclose": True, "cache": True}


class Record:
    """Shows only the fields that are set, which keeps the steps of a disagreement short."""

    def __repr__(self):
        return repr({name: value for name, value in vars(self).items() if value})


@dataclass(frozen=True, repr=False)
class Token(Record):
    """A token, whose times are on the model's clock. ``key`` is the setting that verifies it, and its value."""

    key: tuple
    claims: dict
    text: str = field(default="", compare=False)

    def __repr__(self):
        claims = {name: str(value)[:80] for name, value in self.claims.items()}
        return f"Token({self.key[0]}, {self.text[-8:]}, {claims})"


@dataclass(frozen=True, repr=False)
class Visit(Record):
    """A connection to a listener. ``proxy_header`` is the name of a header that reports ``REMOTE``, if there is one."""

    listener: str
    origin: str = ""
    proxy_header: str = ""


@dataclass(frozen=True, repr=False)
class Attempt(Record):
    """An attempt to log in.

    Attributes:
        protocol: ``wamp``, ``relay`` or ``mqtt`` over WebSocket, ``raw mqtt``, or ``in-process``.
        method: WAMP's name for the method. In the other protocols, passwords and tokens count as ``ticket``.
        realm: The realm that the client asks for.
        carrier: ``cookie`` or ``header``, if the request has the webhook user's secret in one of those.
        cookie: A login cookie in the request. It is offered only if the method is ``cookie``.
    """

    visit: Visit
    protocol: str = "wamp"
    method: str = "anonymous"
    realm: str = ""
    user: str = ""
    secret: str = ""
    token: Token | None = None
    carrier: str = ""
    cookie: "Cookie | None" = None
    prefers_cryptosign2: bool = False

    @property
    def has_credential(self):
        return bool(self.secret or self.token) or self.method in ("wampcra", "cryptosign")


@dataclass(frozen=True, repr=False)
class Identity(Record):
    """The outcome of a login.

    Attributes:
        source: The kind of authenticator that accepted it.
        entry: What identifies the authenticator's entry in the configuration, including its secrets.
        role: The role that came with the credential, if any. ``permissions`` and ``subscriptions`` are similar.
        channels: The channels that its token opens in addition.
    """

    source: str
    attempt: Attempt
    realm: str
    user: str = ""
    entry: tuple = ()
    role: str = ""
    permissions: dict | None = None
    subscriptions: tuple = ()
    channels: tuple = ()
    expires_at: float | None = None

    @property
    def is_guest(self):
        return self.source in ("anonymous", "approved guest")

    @property
    def listener(self):
        return self.attempt.visit.listener


@dataclass(eq=False)
class Login:
    """A login that cookies may remember. Its cookies and their sessions share this object.

    Attributes:
        has_claims: Whether it has kept the client's own ``authextra``.
    """

    identity: Identity
    at: float
    remembered_until: float
    has_ended: bool = False
    has_claims: bool = False


@dataclass(frozen=True)
class Cookie:
    name: str
    value: str
    login: Login

    def __repr__(self):
        identity = self.login.identity
        return f"{self.name}={self.value[:8]} of {identity.user!r} in {identity.realm}, by {identity.source}"


@dataclass(frozen=True, repr=False)
class HttpRequest(Record):
    """A request to a bridge, the API or one of the ``PAGES``. It is signed if it has a ``secret``."""

    visit: Visit
    path: str
    name: str = ""
    key: str = ""
    secret: str = ""
    age_s: float = 0
