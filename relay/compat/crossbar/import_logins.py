"""Converts the ``auth`` sections of Crossbar's transports. Each credential stays limited to its own transports."""

from __future__ import annotations

import base64
import re
from typing import Final

from relay.compat.crossbar.import_roles import ImportedRole, Realms
from relay.compat.crossbar.import_source import Section
from relay.config.imports.source_file import Json
from relay.errors import ConfigError

METHODS: Final = ("anonymous", "ticket", "wampcra", "cryptosign", "scram")
SALTING: Final = ("salt", "iterations", "keylen")


class Logins:
    """Collects the users and authenticators of all transports."""

    def __init__(self, realms: Realms) -> None:
        self._realms = realms
        self._users: dict[tuple[str, str], Json] = {}
        self._authenticators: list[Json] = []

    def convert(self, auth: Section, listener: str) -> Json:
        """Convert one transport's ``auth``, and return the settings that belong to its listener."""
        wamp: Json = {"realms": list(self._realms.names), "methods": []}
        settings: Json = {"wamp": wamp, "anonymous": {"access": "off"}}
        users: dict[tuple[str, str], Json] = {}
        methods = auth.children() or {"anonymous": Section({"type": "static"}, auth.key, auth.notes)}
        for method, section in methods.items():
            kind = section.take("type", "")
            if method == "cookie":
                section.finish()  # The transport's own section has the settings.
            elif method not in METHODS:
                section.refuse(f"relay has no login by {method}")
            elif kind == "dynamic" and method != "scram":
                if self._add_authenticator(method, section, listener):
                    wamp["methods"].append(method)
                    if method == "anonymous":
                        settings["anonymous"] = {"access": "public", "permissions": {}}
            elif kind != "static":
                section.refuse(f"relay has no {method} login of the type {kind!r}")
            elif method == "anonymous":
                self._admit_guests(section, settings)
            else:
                self._read_principals(method, section, users)
                wamp["methods"].append(method)

        for key, user in users.items():
            self._add_user(key, user, listener, auth)
        # An empty list would accept every method. This one is harmless, because anonymous access is off.
        wamp["methods"] = wamp["methods"] or ["anonymous"]
        return settings

    def add_component_user(self, name: str, role: ImportedRole, variable: str, listener: str) -> None:
        """Add the user as whom a component logs in, with a secret from the environment."""
        if (role.realm, name) in self._users:
            raise ConfigError(f"the user {name} is needed for a component; rename the existing one")
        self._users[role.realm, name] = _user_with(name, role) | {"secret": {"env": variable}, "listeners": [listener]}

    def setting(self) -> Json:
        """Return the ``auth`` section."""
        auth: Json = {"anonymous": {"enabled": False}}
        if self._users:
            auth["wamp"] = list(self._users.values())

        is_dynamic = bool(self._authenticators)
        if is_dynamic:
            self._realms.add_implicit_roles()
        roles = list(self._realms.roles.values())
        # The permissions of these roles allow more than Crossbar did, and only their entries narrow them.
        checked = {role.name for role in roles if role.is_assigned and (role.authorizer or role.needs_rules)}
        if checked:
            auth["required_roles"] = sorted(checked)
        if not is_dynamic:
            roles = [role for role in roles if role.is_assigned and (role.name in checked or role.has_component)]
        if roles:
            auth["procedures"] = {"roles": [role.setting(with_permissions=is_dynamic) for role in roles]}
        if is_dynamic:
            auth["procedures"]["authenticators"] = self._authenticators
        return auth

    def _add_authenticator(self, method: str, section: Section, listener: str) -> bool:
        entry: Json = {"method": method, "procedure": section.require("authenticator"), "listeners": [listener]}
        for name, original_name in (("realm", "authenticator-realm"), ("default_role", "default-role")):
            if original_name in section:
                entry[name] = section.take(original_name, "")
        section.take("authenticator-role", "")  # relay calls the procedure with its own authority.
        if not self._realms.roles:
            section.refuse("no realm has a role that the authenticator could assign")
            return False
        if not section.finish():
            return False
        section.note("of the request's headers, the authenticator receives those in auth.procedures.headers")
        section.note("as in Crossbar, it can assign the role trusted, which may do everything in its realm")
        if method == "wampcra":
            section.note("if its result has a salt, the secret must be the derived key")
        self._authenticators.append(entry)
        return True

    def _admit_guests(self, section: Section, settings: Json) -> None:
        name = section.take("role", "anonymous")
        section.take("realm", "")  # Crossbar ignores it, and admits guests to the realm that they ask for.
        roles = self._realms.with_role(name)
        if not section.finish() or not roles:
            return

        for role in roles:
            role.is_assigned = True
        # A listener has one set of permissions for its guests, so the rules must tell the realms apart.
        variants = [role.permissions() for role in roles]
        permissions = variants[0]
        if any(variant != permissions for variant in variants):
            actions = dict.fromkeys(action for variant in variants for action in variant)
            permissions = {
                action: sorted({pattern for variant in variants for pattern in variant.get(action, ())})
                for action in actions
            }
            if any(variant["history"] != variants[0]["history"] for variant in variants):
                section.refuse("guests may read different histories in different realms; use a transport for each")
                permissions["history"] = []
            for role in roles:
                role.needs_rules = True

        settings["anonymous"] = {"access": "public", "names": False, "authrole": name, "permissions": permissions}
        settings["wamp"]["realms"] = [role.realm for role in roles]
        settings["wamp"]["methods"].append("anonymous")

    def _read_principals(self, method: str, section: Section, users: dict[tuple[str, str], Json]) -> None:
        default_role = section.take("default-role", "")
        principals = section.section("users" if method == "wampcra" else "principals").children()
        if not section.finish():
            return

        for name, principal in principals.items():
            roles = self._realms.with_role(principal.take("role", default_role))
            realm = principal.take("realm", "")
            roles = [role for role in roles if realm in ("", role.realm)]
            credentials = _convert_credentials(method, principal)
            if not principal.finish("extra") or not credentials:
                continue
            if not roles:
                principal.note("left out, because no realm has its role")
            for role in roles:
                user = users.setdefault((role.realm, name), _user_with(name, role))
                if user["authrole"] == role.name:
                    user |= credentials
                else:
                    principal.refuse("has another role with another method; relay needs a user name for each role")

    def _add_user(self, key: tuple[str, str], user: Json, listener: str, auth: Section) -> None:
        existing = self._users.setdefault(key, user | {"listeners": []})
        if existing == user | {"listeners": existing["listeners"]}:
            existing["listeners"].append(listener)
        else:
            auth.refuse(f"the user {user['name']} has another role or credential on another transport; rename one")


def _user_with(name: str, role: ImportedRole) -> Json:
    role.is_assigned = True
    return {"name": name, "realm": role.realm, "authrole": role.name, "permissions": role.permissions()}


def _convert_credentials(method: str, principal: Section) -> Json:
    """Return a principal's credentials as settings of ``auth.wamp``, or nothing if they cannot be converted."""
    if method == "ticket":
        return {"ticket": principal.secret("ticket")}
    if method == "wampcra":
        return _convert_cra_secret(principal)
    if method == "cryptosign":
        keys: list[str] = principal.take("authorized_keys", [], list[str])
        return {"public_keys": keys} if keys else {}

    if principal.take("kdf", "") != "argon2id-13":
        principal.refuse("relay's SCRAM supports only argon2id-13", "kdf")
        return {}
    costs = [str(principal.take(name, 0)) for name in ("iterations", "memory")]
    try:
        values = [bytes.fromhex(principal.require(name)) for name in ("salt", "stored-key", "server-key")]
    except ValueError:
        raise ConfigError(f"{principal.key}: the salt and the keys must be hexadecimal") from None
    return {"scram": "$".join(["argon2id", *costs, *(base64.b64encode(value).decode() for value in values)])}


def _convert_cra_secret(principal: Section) -> Json:
    secret = principal.secret("secret")
    salt = principal.take("salt", "")
    iterations = principal.take("iterations", 0)
    keylen = principal.take("keylen", 0)
    if not all(name in principal for name in SALTING):
        return {"secret": secret}

    key_characters = len(base64.b64encode(bytes(min(max(keylen, 0), 1024))))
    if isinstance(secret, str) and len(secret) == key_characters and re.fullmatch(r"[\w+/]+=+", secret):
        principal.note(
            "is taken as the password, as Crossbar does today. If it is the derived key that older versions "
            f"expected, remove `salting` and write pbkdf2${iterations}${keylen}$SALT$KEY",
            "secret",
        )
    return {"secret": secret, "salting": {"salt": salt, "iterations": iterations, "keylen": keylen}}
