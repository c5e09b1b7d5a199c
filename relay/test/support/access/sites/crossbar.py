"""Draws the routers of Crossbar.io files, and says what they mean there (imports.md).

``meaning_of`` is independent of the importer. It leaves every decision to a role's rules or authorizer, as Crossbar
does, and gives no credential to a realm that lacks its role.
"""

from hypothesis import strategies as st

from relay.test.support.access.model import REALMS
from relay.test.support.access.sites.logins import EVERYTHING
from relay.test.support.access.sites.strategies import ROLES, rules, section, sometimes
from relay.test.support.access.sites.world import (
    AUTHENTICATOR,
    AUTHORIZERS,
    CROSSBAR_EXACT,
    GUEST_ROLE,
    LISTENERS,
    LOOPBACK,
    REMOTE,
    TICK_S,
    TRUSTED_ROLE,
    secret_of,
)
from relay.test.support.access.strategies import choice, mostly, without_none


def _as_permission(rule):
    return {
        "uri": rule["uri"],
        "match": rule.get("match", "exact"),
        "allow": dict.fromkeys(rule.get("allow", ()), True),
        "disclose": {"caller": "disclose" in rule},
    }


def _as_rule(permission):
    disclosed = ["call"] if permission["disclose"]["caller"] else []
    return permission | {"allow": list(permission["allow"]), "disclose": disclosed}


_roles = section(authorizer=choice(*AUTHORIZERS)) | section(
    permissions=rules.map(lambda each: [*map(_as_permission, each)])
)
_realms = section(staff=_roles, member=sometimes(_roles), guest=sometimes(_roles))
_dynamic = section(
    section(**{"authenticator-realm": mostly(None, *REALMS), "default-role": choice("member", None)}),
    type="dynamic",
    authenticator=AUTHENTICATOR,
)


def _static(listener, method):
    users, proof = ("principals", "ticket") if method == "ticket" else ("users", "secret")
    user = f"{method}-user-of-{listener}"
    principal = section(role=choice(*ROLES), realm=mostly(None, "acme"), **{proof: secret_of(user)})
    return section(type="static", **{users: section(**{user: principal})})


def _bridges(kind):
    options = section(
        section(key="shop", secret=secret_of("the-bridge")) | st.just({}), require_ip=mostly(None, [LOOPBACK], [REMOTE])
    )
    return section(type=kind, realm=choice(*REALMS), role=choice(*ROLES), options=options)


def _transports(listener):
    logins = section(
        ticket=_static(listener, "ticket") | _dynamic,
        wampcra=st.none() | _static(listener, "wampcra") | _dynamic,
        anonymous=sometimes(section(type="static", role=GUEST_ROLE) | _dynamic),
        cookie=choice({}, None),
    )
    websocket = section(type="websocket", auth=logins, cookie=section(max_age=choice(None, TICK_S // 2)))
    return section(ws=websocket, publish=sometimes(_bridges("publisher")), call=st.none() | _bridges("caller"))


routers = section(
    realms=section(**dict.fromkeys(REALMS, _realms)),
    transports=section(**{name: _transports(name) for name in LISTENERS}),
)
"""Routers whose realms map names to roles, and whose transports map names to the paths of a web transport."""

PARTS = (
    *(("realms", realm, role) for realm in REALMS for role in ROLES),
    *(("transports", name, *part) for name in LISTENERS for part in (("ws",), ("publish",), ("call",))),
)


def is_grant(path, value, parent):
    """Return whether the value at ``path`` only grants access. A transport without logins would admit guests."""
    match path:
        case ("realms", _, role):
            return role != "staff"  # The import needs a role.
        case (*_, "allow", _) | ("transports", _, "publish" | "call") | (*_, "principals" | "users", _):
            return True
        case (*_, "auth", method):
            return method != "ticket"
    return False


def file_of(router, ports):
    """Return the ``config.json`` for a router."""
    realms = [
        {"name": realm, "roles": [{"name": name, **role} for name, role in roles.items()]}
        for realm, roles in router["realms"].items()
    ]
    transports = [
        {"type": "web", "endpoint": {"type": "tcp", "interface": LOOPBACK, "port": ports[name]}, "paths": paths}
        for name, paths in router["transports"].items()
    ]
    return {"version": 2, "workers": [{"type": "router", "realms": realms, "transports": transports}]}


def meaning_of(router):
    """Return a site that allows what the router allows."""
    roles = [
        {"name": name, "realm": realm}
        | (role if "authorizer" in role else {"rules": [*map(_as_rule, role["permissions"])]})
        for realm, by_name in router["realms"].items()
        for name, role in by_name.items()
    ]
    everything = {"uri": "", "match": "prefix", "allow": list(EVERYTHING), "disclose": ["call"]}
    roles += [{"name": TRUSTED_ROLE, "realm": realm, "rules": [everything]} for realm in router["realms"]]
    auth = {"wamp": [], "procedures": {"roles": roles}}
    listeners = {name: _listener_for(name, paths, router, auth) for name, paths in router["transports"].items()}
    for listener in listeners.values():
        listener["wamp"]["conventions"] = CROSSBAR_EXACT
    return {"auth": auth, "listeners": listeners, "api": {"keys": []}}


def _realms_with(role, router):
    return [realm for realm, roles in router["realms"].items() if role in roles]


def _listener_for(name, paths, router, auth):
    """Return the listener for a transport, and add its users and authenticators to ``auth``."""
    logins = paths["ws"]["auth"]
    wamp = {"realms": list(REALMS), "methods": list(logins)}
    guests = {"access": "off"}
    for method, login in logins.items():
        if method == "cookie":
            wamp["cookie"] = without_none({"lifetime_s": paths["ws"]["cookie"].get("max_age")})
        elif login["type"] == "dynamic":
            entry = {"method": method, "procedure": login["authenticator"], "listeners": [name]}
            entry |= without_none(
                {"realm": login.get("authenticator-realm"), "default_role": login.get("default-role")}
            )
            auth["procedures"].setdefault("authenticators", []).append(entry)
            if method == "anonymous":
                guests = {"access": "public"}
        elif method == "anonymous":
            if _realms_with(login["role"], router):
                guests = {"access": "public", "authrole": login["role"]}
                wamp["realms"] = _realms_with(login["role"], router)
        else:
            auth["wamp"] += _users_of(login, name, router)

    wamp["http_bridges"] = [
        _bridge_for(path, service)
        for path, service in paths.items()
        if path != "ws" and service["realm"] in _realms_with(service["role"], router)
    ]
    return {
        "protocols": ["http", "websocket", "wamp"],
        "websocket": {"native": False, "origins": ["*"]},
        "http": {"api": False, "metrics": "off", "console": False, "events": False},
        "anonymous": guests,
        "wamp": wamp,
    }


def _users_of(login, listener, router):
    for name, principal in (login.get("principals") or login.get("users", {})).items():
        proof = {key: principal[key] for key in ("ticket", "secret") if key in principal}
        for realm in _realms_with(principal["role"], router):
            if principal.get("realm", realm) == realm:
                grant = {"authrole": principal["role"], "permissions": EVERYTHING}
                yield {"name": name, "realm": realm, "listeners": [listener], **grant, **proof}


def _bridge_for(path, service):
    options = service["options"]
    return without_none(
        {
            "path": f"/{path}",
            "kind": service["type"],
            "realm": service["realm"],
            "authrole": service["role"],
            "permissions": EVERYTHING,
            "origins": ["*"],
            "key": options.get("key"),
            "secret": options.get("secret"),
            "allow": options.get("require_ip"),
        }
    )
