"""The manual's rules for who may log in, and for what a login grants under the current settings.

See authentication.md, wamp.md, and "When a credential ends" in permissions.md.
"""

import hashlib
from typing import NamedTuple

from relay.test.support.access.sites import gates
from relay.test.support.access.sites.gates import setting
from relay.test.support.access.sites.world import (
    AUTHENTICATOR,
    CROSSBAR_CONVENTIONS,
    GUEST_ROLE,
    IN_PROCESS,
    PROCEDURE_ROLES,
    TRUSTED_ROLE,
    WEBHOOK_USER,
    Identity,
    secret_of,
)

EVERYTHING = {action: ["**"] for action in ("publish", "subscribe", "call", "register")}
DEFAULT_ORDER = ("static", "jwt", "http", "procedure", "anonymous-if-alone")
KEY_SETTINGS = ("secret", "public_key", "public_key_file", "jwks_url")
WEBHOOK_KEY = ("secret", secret_of("the-webhook's-tokens"))
PASSED_ON = object()
"""The result of an authenticator that leaves a login to the next one. None is a rejection."""


class Grant(NamedTuple):
    permissions: dict
    role: str
    subscriptions: tuple = ()


def hash_of(secret):
    return f"sha256${hashlib.sha256(secret.encode()).hexdigest()}"


def key_of(issuer):
    return next((name, issuer[name]) for name in KEY_SETTINGS if name in issuer)


def _entry_of(source, entry):
    """Return the settings of an entry whose change ends its sessions."""
    names = {
        "static": ("name", "realm", "password_scrypt"),
        "wamp": ("name", "realm", "secret", "ticket", "public_keys", "listeners"),
        "jwt": (*KEY_SETTINGS, "issuer", "audience", "required_claims"),
        "http": ("name",),
    }
    return tuple(entry.get(name) for name in names[source])


class Logins:
    """Decides about logins under one configuration.

    Args:
        public_key: Returns the cryptosign key that belongs to a secret.
        closed_to_guests: The listeners that a reload has removed, and whose guests it has closed.
    """

    def __init__(self, settings, public_key, closed_to_guests):
        self.listeners = settings["listeners"]
        self.auth = settings["auth"]
        self.procedures = self.auth.get("procedures", {})
        self._public_key = public_key
        self._closed_to_guests = closed_to_guests
        self._order = self.auth.get("order", DEFAULT_ORDER)

    def authenticate(self, attempt, now):
        """Return the identity for an attempt without a login cookie, or None."""
        if attempt.protocol == "wamp" and not self._may_try(attempt):
            return None
        for name in ("wamp", *self._order, "listener"):
            identity = getattr(self, f"_by_{name.replace('-', '_')}")(attempt, now)
            if identity is not PASSED_ON:
                break
        if identity in (None, PASSED_ON) or self.requested_realm(attempt) not in ("", identity.realm):
            return None
        return identity if self.grant_of(identity) else None

    # Realms and methods

    def requested_realm(self, attempt):
        """Return the realm that the client insists on. In WAMP, the listener's own realm leaves the choice open."""
        listener = self.listeners[attempt.visit.listener]
        if attempt.protocol == "wamp" and attempt.realm in (listener.get("realm", "default"), "realm1"):
            return ""
        return attempt.realm

    def _realm_for(self, attempt):
        return self.requested_realm(attempt) or self._listener_realm(attempt)

    def _listener_realm(self, attempt):
        return self.listeners[attempt.visit.listener].get("realm", "default")

    def _accepts_method(self, listener, method):
        methods = setting(self.listeners[listener], "wamp.methods")
        return not methods or method in methods

    def _may_try(self, attempt):
        listener = attempt.visit.listener
        if attempt.method == "anonymous" and not self._has_guest_realm(listener, self._realm_for(attempt)):
            return False
        return self._accepts_method(listener, attempt.method)

    def _has_guest_realm(self, listener, realm):
        listener = self.listeners[listener]
        return realm in (setting(listener, "wamp.realms") or [listener.get("realm", "default")])

    def _listener_admits(self, identity):
        """Apply ``wamp.methods`` and ``wamp.realms``. A guest's method is ``anonymous``, whichever it offered."""
        attempt = identity.attempt
        if identity.listener not in self.listeners:
            return True
        if attempt.protocol != "wamp":
            listener = self.listeners[identity.listener]
            if {"relay", "mqtt"} & set(listener["protocols"]) and identity.realm == listener.get("realm", "default"):
                return True
            wamp = listener.get("wamp", {})
            follows_crossbar = wamp.get("conventions") in CROSSBAR_CONVENTIONS
            is_held = identity.source == "anonymous" and follows_crossbar and "realms" in wamp
            if is_held:
                return identity.realm in wamp["realms"]
            may_choose = identity.source != "anonymous" or setting(self.auth, "anonymous.any_realm", False)
            return may_choose or identity.realm == listener.get("realm", "default")
        if not identity.is_guest and attempt.method != "anonymous":
            return self._accepts_method(identity.listener, attempt.method)
        is_assigned = not identity.is_guest and attempt.realm not in (identity.realm, "realm1")
        has_realm = is_assigned or self._has_guest_realm(identity.listener, identity.realm)
        return has_realm and self._accepts_method(identity.listener, "anonymous")

    # The authenticators

    def _by_wamp(self, attempt, now):
        if attempt.protocol != "wamp" or attempt.method == "anonymous":
            return PASSED_ON
        users = [user for user in self.auth.get("wamp", ()) if user["name"] == attempt.user]
        users = [user for user in users if attempt.visit.listener in user.get("listeners", [attempt.visit.listener])]
        in_realm = [user for user in users if user.get("realm", "default") == self._realm_for(attempt)]
        user = next(iter(in_realm or users), {})
        if attempt.method == "ticket" and "ticket" not in user:
            return PASSED_ON
        if not user:
            return PASSED_ON if self.procedure_for(attempt.method, attempt.visit.listener) else None

        proofs = {
            "ticket": [user.get("ticket")],
            "wampcra": [user.get("secret")],
            "cryptosign": user.get("public_keys"),
        }
        proof = self._public_key(attempt.secret) if attempt.method == "cryptosign" else attempt.secret
        if proof not in (proofs[attempt.method] or ()):
            return None
        return Identity("wamp", attempt, user.get("realm", "default"), attempt.user, _entry_of("wamp", user))

    def _by_static(self, attempt, now):
        user = next((user for user in self.auth.get("static", ()) if user["name"] == attempt.user), None)
        if user is None:
            return PASSED_ON
        realm = user.get("realm", "default")
        if attempt.secret and self.requested_realm(attempt) not in ("", realm):
            return PASSED_ON
        if attempt.method != "ticket" or hash_of(attempt.secret) != user["password_scrypt"]:
            return None
        return Identity("static", attempt, realm, attempt.user, _entry_of("static", user))

    def _by_jwt(self, attempt, now):
        token = attempt.token
        for issuer in self.auth.get("jwt", ()):
            if token is None or token.key != key_of(issuer) or len(token.text) > issuer.get("token_bytes_max", 8192):
                continue
            is_other_issuer = "issuer" in issuer and token.claims.get("iss") != issuer["issuer"]
            if not is_other_issuer and issuer.get("token_kind") != "subscription":
                return self._read_token(issuer, attempt, now)
        return PASSED_ON

    def _read_token(self, issuer, attempt, now):
        claims = attempt.token.claims
        expires_at = min(claims["exp"], claims["iat"] + issuer.get("age_s_max", float("inf")))
        expires_at += issuer.get("leeway_s", 5)
        is_any_audience = issuer.get("allow_any_audience") and "audience" not in issuer
        if expires_at <= now or not (is_any_audience or claims.get("aud") == issuer.get("audience")):
            return None
        if any(claims.get(name) != value for name, value in issuer.get("required_claims", {}).items()):
            return None
        return Identity(
            "jwt",
            attempt,
            realm=claims.get(issuer.get("realm_claim", "realm")) or self._listener_realm(attempt),
            user=claims[issuer.get("user_claim", "sub")],
            entry=_entry_of("jwt", issuer),
            role=claims.get(issuer.get("authrole_claim"), ""),
            permissions=claims.get(issuer.get("permissions_claim", "permissions")),
            subscriptions=claims.get(issuer.get("subscriptions_claim", "subscriptions"), ()),
            channels=claims.get("channels", ()) if "granted_channels_claims" in issuer else (),
            expires_at=expires_at,
        )

    def _by_http(self, attempt, now):
        if not self.auth.get("http"):
            return PASSED_ON
        (webhook,) = self.auth["http"]
        token = attempt.token
        forwarded = {"cookie": webhook.get("cookies"), "header": webhook.get("headers")}
        is_trusted = gates.trusts_headers(self.listeners[attempt.visit.listener], attempt.visit)
        proofs = (
            is_trusted and forwarded.get(attempt.carrier),
            attempt.method == "ticket" and attempt.secret == secret_of(WEBHOOK_USER),
            token is not None and token.key == WEBHOOK_KEY and token.claims["exp"] > now,
        )
        if not any(proofs) or webhook.get("secret") != secret_of("the-webhook"):
            return None
        realm = "acme" if webhook.get("static_headers") else self._listener_realm(attempt)
        return Identity("http", attempt, realm, WEBHOOK_USER, _entry_of("http", webhook))

    def procedure_for(self, method, listener):
        """Return the entry of ``authenticators`` for a login, or the equivalent of ``authenticator``, or None."""
        for entry in self.procedures.get("authenticators", ()):
            if entry["method"] == method and listener in entry.get("listeners", [listener]):
                return entry
        methods = self.procedures.get("methods", ("ticket", "wampcra", "cryptosign"))
        if "authenticator" in self.procedures and method in methods:
            return {"procedure": self.procedures["authenticator"], "realm": self.procedures.get("realm", "default")}
        return None

    def _by_procedure(self, attempt, now):
        entry = self.procedure_for(attempt.method, attempt.visit.listener)
        is_wamp_only = "authenticators" in self.procedures
        if entry is None or not attempt.has_credential or (is_wamp_only and attempt.protocol != "wamp"):
            return PASSED_ON
        if attempt.token is not None:
            precedes_webhook = self.auth.get("http") and "http" in self._order[self._order.index("procedure") :]
            is_asked = attempt.protocol == "wamp" and (is_wamp_only or not precedes_webhook)
            return None if is_asked else PASSED_ON
        if attempt.user not in PROCEDURE_ROLES or attempt.secret != secret_of(attempt.user):
            return None
        return self._assign_role(entry, attempt, attempt.user)

    def _assign_role(self, entry, attempt, user):
        if entry["procedure"] != AUTHENTICATOR:
            return None
        realm = self._realm_for(attempt)
        role = PROCEDURE_ROLES[user][entry.get("realm", realm)] if user else GUEST_ROLE
        role = role or entry.get("default_role")
        source = "procedure" if user else "approved guest"
        if not role and not self.procedures.get("roles"):
            role = "user"  # The procedure's result has a credential.
        approver = (entry["procedure"], entry.get("realm", realm)) if user else ()
        return Identity(source, attempt, realm, user, approver, role=role) if role else None

    @property
    def _has_default_guests(self):
        is_named = "anonymous" in self._order
        is_implied = "anonymous-if-alone" in self._order and self.auth.get("allow_anonymous")
        return setting(self.auth, "anonymous.enabled", True) and (is_named or is_implied)

    def _by_anonymous(self, attempt, now):
        return self._by_listener(attempt, now) if self._has_default_guests else PASSED_ON

    _by_anonymous_if_alone = _by_anonymous

    def _by_listener(self, attempt, now):
        if attempt.has_credential or self._guest_settings(attempt, attempt.user) is None:
            return PASSED_ON
        entry = self.procedure_for("anonymous", attempt.visit.listener)
        if entry is None:
            return Identity("anonymous", attempt, self._realm_for(attempt), attempt.user)
        if "authenticators" in self.procedures and attempt.protocol != "wamp":
            return PASSED_ON
        return self._assign_role(entry, attempt, "")

    def _guest_settings(self, attempt, name):
        """Return the settings for guests on the attempt's listener, or None if they do not admit this one."""
        default_access = "public" if self.auth.get("allow_anonymous") else "local"
        guests = {"access": default_access if self._has_default_guests else "off", **self.auth.get("anonymous", {})}
        guests |= self.listeners.get(attempt.visit.listener, {}).get("anonymous", {})
        if guests["access"] == "off" or (guests["access"] == "local" and not gates.is_local(attempt.visit)):
            return None
        reserved = [user["name"] for source in ("static", "wamp") for user in self.auth.get(source, ())]
        return None if name and (name in reserved or not guests.get("names")) else guests

    # What a login grants

    def find_role(self, name, realm):
        roles = self.procedures.get("roles", ())
        return next((role for role in roles if role["name"] == name and role.get("realm", realm) == realm), None)

    def grant_of(self, identity):
        """Return what the current settings grant to an identity, or None if they no longer accept it."""
        if identity.source == IN_PROCESS:
            return Grant(EVERYTHING if identity.permissions is None else identity.permissions, TRUSTED_ROLE)
        grant = self._grant_of_source(identity)
        if grant is None or not self._listener_admits(identity) or self.lacks_role(grant.role, identity.realm):
            return None
        return None if self._is_refused_as_unrestricted(identity, grant) else grant

    def _is_refused_as_unrestricted(self, identity, grant):
        """Refuse a guest or a procedure's role that no written permissions, rules or authorizer restrict (wamp.md)."""
        if grant.permissions is not EVERYTHING or not (identity.is_guest or identity.source == "procedure"):
            return False
        role = self.find_role(grant.role, identity.realm) or {}
        return "rules" not in role and self.authorizer_of(grant.role, identity.realm) is None

    def authorizer_of(self, role, realm):
        """Return the procedure that approves a role's requests, or None."""
        authorizer = (self.find_role(role, realm) or {}).get("authorizer")
        if authorizer is None and role in self.procedures.get("authorized_roles", ()):
            return self.procedures.get("authorizer")
        return authorizer

    def lacks_role(self, name, realm):
        checked = {role["name"] for role in self.procedures.get("roles", ()) if {"rules", "authorizer"} & set(role)}
        needs_entry = name in checked or name in self.auth.get("required_roles", ())
        return needs_entry and self.find_role(name, realm) is None

    def _grant_of_source(self, identity):
        if identity.is_guest:
            return self._grant_of_guest(identity)
        if identity.source == "procedure":
            has_procedure = {"authenticator", "authenticators"} & set(self.procedures)
            if identity.attempt.protocol == "wamp":
                has_procedure = self.procedure_for(identity.attempt.method, identity.listener)
            return self._grant_of_role(identity) if has_procedure and "procedure" in self._order else None

        entries = self.auth.get(identity.source, ()) if identity.source in ("wamp", *self._order) else ()
        entry = next((entry for entry in entries if _entry_of(identity.source, entry) == identity.entry), None)
        if entry is None:
            return None
        configured = entry.get("permissions", {})
        permissions = configured if identity.permissions is None else identity.permissions
        opened = [channel.replace(":", ".") for channel in identity.channels]
        return Grant(
            permissions | {"subscribe": [*permissions.get("subscribe", ()), *opened]},
            identity.role or entry.get("authrole", "user"),
            (*identity.subscriptions, *entry.get("subscriptions", ())),
        )

    def _grant_of_guest(self, identity):
        guests = self._guest_settings(identity.attempt, identity.user)
        if guests is None or identity.listener in self._closed_to_guests:
            return None
        needs_approval = self.procedure_for("anonymous", identity.listener) is not None
        if needs_approval != (identity.source == "approved guest"):
            return None
        if needs_approval:
            return self._grant_of_role(identity)
        role = guests.get("authrole", "user" if identity.user else "anonymous")
        return Grant(guests.get("permissions", EVERYTHING), role)

    def _grant_of_role(self, identity):
        role = self.find_role(identity.role, identity.realm) if self.procedures.get("roles") else {}
        return None if role is None else Grant(role.get("permissions", EVERYTHING), identity.role)
