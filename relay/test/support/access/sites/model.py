"""The manual's rules for a site's sessions, login cookies and HTTP requests (wamp.md, permissions.md, http-api.md)."""

from dataclasses import dataclass, field
from typing import NamedTuple

from relay.test.support.access.model import any_covers
from relay.test.support.access.sites import gates
from relay.test.support.access.sites.gates import setting
from relay.test.support.access.sites.logins import Grant, Logins, hash_of
from relay.test.support.access.sites.world import (
    CLAIMS,
    CROSSBAR_CONVENTIONS,
    CROSSBAR_EXACT,
    IN_PROCESS,
    OWN_PAGE,
    PAGES,
    Attempt,
    Identity,
    Login,
    Visit,
    authorizer_verdict,
)

WEEK_S = 604_800


class Verdict(NamedTuple):
    """The decision about a request. ``by`` names the check that has made it."""

    allow: bool = False
    disclose: bool = False
    cache: bool = False
    by: str = "permissions"


@dataclass(eq=False)
class Session:
    """A session, with the subscriptions and registrations that its client has asked for."""

    login: Login
    subscriptions: set = field(default_factory=set)
    registrations: set = field(default_factory=set)
    is_open: bool = True
    is_from_cookie: bool = False

    @property
    def identity(self):
        return self.login.identity

    @property
    def realm(self):
        return self.identity.realm

    def keep_only(self, is_allowed):
        self.subscriptions = {name for name in self.subscriptions if is_allowed("subscribe", name)}
        self.registrations = {name for name in self.registrations if is_allowed("register", name)}


def find_rule(rules, uri):
    """Return the rule that decides about ``uri``, or None."""
    plain = [rule for rule in rules if rule.get("match") != "wildcard" and uri.startswith(rule["uri"])]
    longest = max(plain, key=lambda rule: len(rule["uri"]), default=None)
    if longest is not None and longest.get("match", "exact") == "exact":
        if longest["uri"] == uri:
            return longest
        longest = None
    for rule in rules:
        if rule.get("match") == "wildcard" and rule["uri"].count(".") == uri.count("."):
            if all(part in ("", actual) for part, actual in zip(rule["uri"].split("."), uri.split("."), strict=True)):
                return rule
    return longest


class SiteModel:
    """The state of a site. ``now`` is its clock, in seconds ahead of the real one."""

    def __init__(self, settings, now, public_key):
        self.now = now
        self._public_key = public_key
        self._closed_to_guests = set()
        self.settings = settings
        self.configure(settings)

    def configure(self, settings):
        for name, former in self.settings["listeners"].items():
            if "anonymous" in former or setting(former, "wamp.conventions") in CROSSBAR_CONVENTIONS:
                self._closed_to_guests.add(name)
        self._closed_to_guests -= set(settings["listeners"])
        self.settings = settings
        self.logins = Logins(settings, self._public_key, self._closed_to_guests)

    # Logging in

    def log_in(self, attempt):
        """Return the login that an attempt starts or continues, or None."""
        listener = self.logins.listeners.get(attempt.visit.listener)
        if listener is None or not gates.admits_client(listener, attempt.visit, attempt.protocol):
            return None
        if attempt.method == "cookie":
            return attempt.cookie.login if self._accepts_cookie(listener, attempt) else None
        identity = self.logins.authenticate(attempt, self.now)
        if identity is None:
            return None
        lifetime_s = setting(listener, "wamp.cookie.lifetime_s", WEEK_S) if attempt.secret else 0
        is_static = (identity.source, attempt.method) in (("anonymous", "anonymous"), ("wamp", "ticket"))
        return Login(identity, self.now, self.now + lifetime_s, has_claims=is_static and self._is_exact(identity))

    def may_resume(self, identity, attempt):
        """Return whether a session may continue where ``attempt`` is made, which repeats its login in its realm."""
        login = self.log_in(attempt)
        if login is None:
            return False
        other = login.identity
        is_open_to_all = identity.is_guest and other.source == "anonymous"
        is_same_login = (other.source, other.role) == (identity.source, identity.role)
        if is_same_login and identity.source in ("approved guest", "procedure"):
            # The procedures of two realms can give the same role, and are different authenticators all the same.
            is_same_login = self._approving_realm(other) == self._approving_realm(identity)
        return other.realm == identity.realm and (is_open_to_all or is_same_login)

    def _approving_realm(self, identity):
        method = identity.attempt.method if identity.source == "procedure" else "anonymous"
        return self.logins.procedure_for(method, identity.listener).get("realm", identity.realm)

    def _is_exact(self, identity):
        listener = self.logins.listeners.get(identity.listener, {})
        return identity.attempt.protocol == "wamp" and setting(listener, "wamp.conventions") == CROSSBAR_EXACT

    def connect_in_process(self, realm, user, permissions):
        """Return the login of a plugin's client, which no authenticator is asked about (plugins.md)."""
        attempt = Attempt(Visit(IN_PROCESS), IN_PROCESS)
        return Login(Identity(IN_PROCESS, attempt, realm, user, permissions=permissions), self.now, self.now)

    def _accepts_cookie(self, listener, attempt):
        settings = setting(listener, "wamp.cookie")
        login = attempt.cookie.login
        identity = login.identity
        if settings is None or settings.get("name", "cbtid") != attempt.cookie.name:
            return False
        if identity.listener != attempt.visit.listener or not gates.trusts_headers(listener, attempt.visit):
            return False
        if login.has_ended or self.now >= min(login.remembered_until, login.at + settings.get("lifetime_s", WEEK_S)):
            return False
        if identity.source == "procedure":
            entry = self.logins.procedure_for(identity.attempt.method, identity.listener)
            if entry is None or identity.entry != (entry["procedure"], entry.get("realm", identity.realm)):
                return False
        realm = self.logins.requested_realm(attempt) or listener.get("realm", "default")
        return realm == identity.realm and self.logins.grant_of(identity) is not None

    def may_show_cookie(self, cookie, realm, attempt):
        """Return whether the authenticator in ``realm`` may get a login cookie when it is asked about ``attempt``.

        A procedure with a fixed realm is the operator's. A cookie whose name no listener uses logs nobody in.
        """
        method = attempt.method if attempt.has_credential else "anonymous"
        has_fixed_realm = "realm" in (self.logins.procedure_for(method, attempt.visit.listener) or {})
        sections = [setting(listener, "wamp.cookie") for listener in self.logins.listeners.values()]
        names = [section.get("name", "cbtid") for section in sections if section is not None]
        return has_fixed_realm or cookie.login.identity.realm == realm or cookie.name not in names

    def cookie_attributes(self, visit):
        """Return the attributes that keep a login cookie from other sites and from unencrypted connections."""
        settings = setting(self.logins.listeners[visit.listener], "wamp.cookie")
        secure = ["Secure"] if settings.get("secure") else []
        return {"HttpOnly", f"SameSite={settings.get('same_site', 'Lax')}", *secure}

    # What ends (permissions.md, "When a credential ends")

    def grant_of(self, session):
        return self.logins.grant_of(session.identity)

    def check_again(self, session):
        """End the session, or what its permissions no longer allow. An authorizer sees only later requests."""
        grant = self.grant_of(session)
        expires_at = session.identity.expires_at
        has_expired = expires_at is not None and expires_at <= self.now
        if grant is None or has_expired or session.login.has_ended:
            session.is_open = False
        if session.is_open:
            session.keep_only(lambda action, name: _permits(grant, action, name))

    def replace_login(self, session, login):
        """Continue a session with another token. If that has another role, the role's checks judge what it holds."""
        role = self.grant_of(session).role
        session.login = login
        if self.grant_of(session).role != role:
            session.keep_only(lambda action, name: self.may(session, action, name))

    def apply_rules(self, session):
        """End what the ``rules`` of the session's role refuse."""
        role = self.grant_of(session).role
        if session.identity.source != IN_PROCESS and "rules" in (self.logins.find_role(role, session.realm) or {}):
            session.keep_only(lambda action, name: self.role_allows(role, session.realm, action, name))

    def receives(self, session, channel):
        if not session.is_open:
            return False
        # WAMP and MQTT deliver only what the client has subscribed to.
        by_server = session.identity.attempt.protocol == "relay" and channel in self.grant_of(session).subscriptions
        return by_server or channel in session.subscriptions

    # Requests

    def may(self, session, action, name):
        return self.judge(session, action, name).allow

    def judge(self, session, action, name):
        grant = self.grant_of(session)
        if session.identity.source == IN_PROCESS:
            return Verdict(_permits(grant, action, name), by="in-process permissions")
        if action == "register" and self._is_auth_procedure(name, session.realm):
            is_configured_user = session.identity.source in ("static", "wamp") and not session.is_from_cookie
            if not is_configured_user and name not in grant.permissions.get("register", ()):
                return Verdict()
        shows_claims = session.login.has_claims and self._is_exact(session.identity)
        authextra = {"is_vip": CLAIMS["is_vip"]} if shows_claims else {}
        return self._judge(grant, session.realm, self._authmethod(session), authextra, action, name)

    def role_allows(self, role, realm, action, name):
        """Return whether the rules or the authorizer of a role allow a request of a user who has logged in."""
        grant = Grant({action: ["**"]}, role)
        return self._judge(grant, realm, "static", {}, action, name).allow

    def _authmethod(self, session):
        """Return ``anonymous`` if that is the ``authmethod`` which an authorizer is told."""
        identity = session.identity
        listener = self.logins.listeners.get(identity.listener, {})
        if identity.attempt.protocol == "wamp" and setting(listener, "wamp.conventions") in CROSSBAR_CONVENTIONS:
            return "anonymous" if identity.is_guest else identity.attempt.method
        return identity.source

    def _is_auth_procedure(self, name, realm):
        procedures = self.logins.procedures
        names = [role.get("authorizer") for role in procedures.get("roles", ()) if role.get("realm", realm) == realm]
        names += [
            each["procedure"] for each in procedures.get("authenticators", ()) if each.get("realm", realm) == realm
        ]
        if procedures.get("realm", "default") == realm:
            names += [procedures.get("authenticator"), procedures.get("authorizer")]
        return name in names

    def _judge(self, grant, realm, authmethod, authextra, action, name):
        if not _permits(grant, action, name) or self.logins.lacks_role(grant.role, realm):
            return Verdict()
        role = self.logins.find_role(grant.role, realm) or {}
        if "rules" in role:
            rule = find_rule(role["rules"], name) or {}
            return Verdict(action in rule.get("allow", ()), action in rule.get("disclose", ()), by="rules")
        authorizer = self.logins.authorizer_of(grant.role, realm)
        if authorizer is None:
            return Verdict(allow=True)
        return Verdict(**authorizer_verdict(authorizer, name, authmethod, authextra), by=authorizer)

    # HTTP

    def serves(self, request):
        """Return the realm in which a request succeeds, or None if it is refused."""
        listener = self.logins.listeners.get(request.visit.listener)
        if listener is None or not gates.admits_address(listener, request.visit):
            return None
        if request.path in PAGES:
            return "default" if self._shows_page(listener, request.visit, request.path.removeprefix("/")) else None
        if request.path.startswith("/api/"):
            return self._api_realm(listener, request)
        for bridge in setting(listener, "wamp.http_bridges", ()):
            if bridge["path"] == request.path and self._bridge_accepts(listener, bridge, request):
                return bridge.get("realm", "default")
        return None

    def _shows_page(self, listener, visit, page):
        if page != "metrics":
            return setting(listener, f"http.{page}", True)
        audience = setting(listener, "http.metrics", "local")
        is_listed = gates.in_networks(gates.address_of(listener, visit), setting(listener, "http.metrics_networks", ()))
        return audience == "public" or (audience == "local" and (gates.is_local(visit) or is_listed))

    def _api_realm(self, listener, request):
        if request.secret:
            key = next((key for key in self.settings["api"]["keys"] if key["hash"] == hash_of(request.secret)), None)
        else:
            key = {"role": self.settings["api"].get("this_machine")} if gates.is_local(request.visit) else None
        if key is None or not setting(listener, "http.api", True):
            return None
        if request.path.endswith("/publish"):
            may_send = key.get("role", "publish") in ("publish", "operate", "admin")
            is_allowed = may_send and any_covers(key.get("names", ["**"]), request.name)
        else:
            is_allowed = key.get("role") in ("read", "operate", "admin")
        return key.get("realm", "default") if is_allowed else None

    def _bridge_accepts(self, listener, bridge, request):
        visit = request.visit
        if visit.origin not in ("", OWN_PAGE) and not gates.lists_origin(bridge.get("origins", ()), visit.origin):
            return False
        if "allow" in bridge and not gates.in_networks(gates.address_of(listener, visit), bridge["allow"]):
            return False
        if bridge.get("tls_required") or "body_bytes_max" in bridge:  # No request has TLS, or is that small.
            return False
        if "secret" in bridge:
            is_recent = request.age_s <= (bridge.get("timestamp_age_s_max", 300) or request.age_s)
            if (request.key, request.secret) != (bridge["key"], bridge["secret"]) or not is_recent:
                return False
        grant = Grant(bridge["permissions"], bridge.get("authrole", "anonymous"))
        action = "publish" if bridge["kind"] == "publisher" else "call"
        return self._judge(grant, bridge.get("realm", "default"), "bridge", {}, action, request.name).allow


def _permits(grant, action, name):
    return any_covers(grant.permissions.get(action, ()), name)
