"""The manual's rules for operators: API keys over HTTP, their sessions, and users with permissions for ``$`` names."""

from typing import NamedTuple

from hypothesis import strategies as st

from relay.test.support.access.keys import matches
from relay.test.support.access.model import REALMS
from relay.test.support.access.sites import catalog
from relay.test.support.access.sites.catalog import KEY_GROUP, NAME
from relay.test.support.access.sites.logins import hash_of
from relay.test.support.access.sites.world import secret_of
from relay.test.support.access.strategies import choice

ROLES = {
    "publish": ("publish",),
    "read": ("read",),
    "operate": ("publish", "read", "operate"),
    "admin": ("publish", "read", "operate", "admin"),
}
STORES = ("$raft.**", "$keys.**", "$config.**", "$backup.**")
SHARED_BY_REALMS = ("$raft.", "$keys.", "$backup.")
DOCUMENT_OPERATIONS = ("$admin.kv.document", "$admin.kv.documents", "$admin.kv.save")
UNCHECKED_ROLE = "service"
"""No drawn site has rules or an authorizer for it."""


def _covers(patterns, name):
    return any(matches(pattern, name) for pattern in patterns)


def _names_explicitly(patterns, name):
    return _covers([pattern for pattern in patterns if pattern.partition(".")[0] == name.partition(".")[0]], name)


class Key(NamedTuple):
    """An API key, and whether it is used to open a session."""

    role: str
    realm: str
    names: tuple = ("**",)
    authrole: str = ""
    has_session: bool = False

    user = ""

    @property
    def may_name_any_realm(self):
        return self.realm == "*" or (self.realm, self.role) == ("", "admin")

    @property
    def secret(self):
        return f"relay_{secret_of('key-' + hash_of(repr(self))[-12:])}"

    @property
    def settings(self):
        names = {"name": hash_of(self.secret)[-12:], "hash": hash_of(self.secret), "session_listeners": ["web"]}
        return names | {"role": self.role, "realm": self.realm, "names": self.names, "authrole": self.authrole}

    @property
    def session_role(self):
        """The role whose checks apply to its requests. The node's own sessions have none."""
        return (self.authrole or "anonymous") if self.has_session else None

    def patterns(self, action):
        roles = ROLES[self.role]
        if not self.has_session:
            return self.names if action != "direct" or "**" in self.names else ()
        if action == "subscribe":
            return self.names if "read" in roles else ()
        patterns = self.names if "publish" in roles and action != "direct" else ()
        if action == "call" and "read" in roles:
            patterns += ("$admin.**",)
        if action == "call" and "admin" in roles and self.realm in ("", "*", "default"):
            patterns += STORES
        return patterns


class User(NamedTuple):
    """A user with a password, who may publish and subscribe to ``channels``."""

    realm: str
    call: tuple
    channels: tuple
    authrole: str = ""

    role = "admin"
    names = ("**",)
    has_session = True
    may_name_any_realm = False

    @property
    def user(self):
        return f"operator-{hash_of(repr(self))[-12:]}"

    @property
    def secret(self):
        return secret_of(self.user)

    @property
    def settings(self):
        permissions = {action: self.patterns(action) for action in ("call", "publish", "subscribe", "direct", "push")}
        credentials = {"name": self.user, "password_scrypt": hash_of(self.secret)}
        return credentials | {"realm": self.realm, "authrole": self.authrole, "permissions": permissions}

    @property
    def session_role(self):
        return self.authrole or "user"

    def patterns(self, action):
        return self.call if action in ("call", "direct") else self.channels


class Rights:
    """Decides what one operator may do on a site."""

    def __init__(self, site, operator):
        self._site = site
        self._operator = operator
        self._own_realm = "" if operator.realm == "*" else operator.realm
        self.realm = self._own_realm or "default"
        self._is_confined = isinstance(operator, Key) and bool(self._own_realm)

    def may_log_in(self):
        return not self._site.logins.lacks_role(self._operator.session_role, self.realm)

    def realm_of(self, operation, named):
        """Return the realm in which a request acts, with ``*`` for all, or None if it may not name ``named``."""
        spans_realms = catalog.spans_realms(operation)
        if self._own_realm:
            return self._own_realm if named in ("", self._own_realm) else None
        if not named:
            return "*" if spans_realms else "default"
        return named if self._operator.may_name_any_realm or spans_realms or named in ("default", "*") else None

    def may_run(self, operation, name, named=""):
        """Return whether an operation is allowed, with ``name`` in the place of ``NAME``, and the realm ``named``."""
        operator = self._operator
        rule = catalog.OPERATIONS[operation]
        realm = self.realm_of(operation, named)
        if rule.role not in ROLES[operator.role] or realm is None:
            return False
        if rule.is_node_wide and realm not in ("*", "default") and not operator.may_name_any_realm:
            return False
        if operation == "queue.turn" and not (realm == "*" and operator.may_name_any_realm):
            return False
        if self._is_confined and any(need.startswith(SHARED_BY_REALMS) for _, need in rule.session_needs):
            return False
        is_invalid = realm == "*" and not catalog.spans_realms(operation)  # That is found before the names matter.
        if not is_invalid and not all(_covers(operator.names, name if each == NAME else each) for each in rule.names):
            return False
        if not operator.has_session:
            return True
        return all(self._may(*need) for need in (("call", f"$admin.{operation}"), *rule.session_needs))

    def may_call(self, procedure, name):
        """Return whether a built-in procedure is allowed."""
        if not self._operator.has_session and "publish" not in ROLES[self._operator.role]:
            return False
        needs = [(action, name if each == NAME else each) for action, each in catalog.PROCEDURES[procedure].needs]
        return all(self._may(*need) for need in (("call", procedure), *needs))

    def may_see_in_trace(self, procedure):
        """Return whether it could read directly what the calls of a privileged procedure hold (console.md)."""
        operator = self._operator
        if operator.role != "admin" or self.realm != "default" or "**" not in operator.names or self._is_confined:
            return False
        if not operator.has_session:
            return True
        if procedure.startswith("$config.") or procedure in DOCUMENT_OPERATIONS:
            return self._may("call", "$config.get") and self._may("subscribe", "config.**")
        if procedure.startswith("$admin.kv."):
            return self._may("call", "$raft.range") and self._may("call", f"$keys.{KEY_GROUP}.range")
        if procedure.startswith(("$raft.", "$keys.")):
            return self._may("call", f"{procedure.rpartition('.')[0]}.range")
        return self._may("call", procedure)

    def _may(self, action, name):
        role = self._operator.session_role
        wamp_action = "call" if action == "push" else action
        is_approved = role is None or self._site.role_allows(role, self.realm, wamp_action, name.removeprefix("$"))
        return is_approved and self._is_permitted(action, name)

    def _is_permitted(self, action, name):
        patterns = self._operator.patterns(action)
        if not name.startswith("$"):
            return _covers(patterns, name)
        if self._is_confined and name.startswith(SHARED_BY_REALMS):
            return False
        if name == "$turn.credentials":
            return bool(self._operator.patterns("direct"))
        if name in catalog.OPEN_PROCEDURES:
            return True
        if name in catalog.META_PROCEDURES:
            return _covers(patterns, name[1:])
        if name in catalog.DESTRUCTIVE_META_PROCEDURES:
            return _names_explicitly(patterns, name[1:])
        return _names_explicitly(patterns, name) and (self.realm == "default" or not name.startswith("$backup."))


authroles = choice("", "", UNCHECKED_ROLE, UNCHECKED_ROLE, "staff", "guest")
keys = st.builds(
    Key,
    role=choice("admin", *ROLES),
    realm=choice("", "*", *REALMS),
    names=choice(("**",), ("**",), ("open.**",)),
    authrole=authroles,
    has_session=choice(False, False, True),
)
users = st.builds(
    User,
    realm=choice("default", *REALMS),
    call=st.tuples(
        choice("$admin.**", "$admin.**", "$admin.trace", "$admin.*.list"),
        choice("**", "open.**", "wamp.**"),
        choice("$raft.range", "$config.get", *STORES),
        choice("$raft.get", f"$keys.{KEY_GROUP}.**", *STORES),
    ),
    channels=choice(("**",), (catalog.DOCUMENT_CHANNEL,), ("open.**",)),
    authrole=authroles,
)
