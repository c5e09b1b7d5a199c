"""Hypothesis strategies for logins and HTTP requests. Most suit the current settings, and the rest narrowly miss."""

from dataclasses import replace

from hypothesis import strategies as st

from relay.test.support.access.model import REALMS
from relay.test.support.access.sites.application import sign
from relay.test.support.access.sites.gates import setting
from relay.test.support.access.sites.logins import WEBHOOK_KEY, hash_of, key_of
from relay.test.support.access.sites.strategies import API_KEY, ROLES, permissions, section
from relay.test.support.access.sites.world import (
    INBOX,
    LISTENERS,
    OWN_PAGE,
    PAGES,
    PARTNER,
    PROCEDURES,
    STRANGER,
    TICK_S,
    TOKEN_USERS,
    TOPICS,
    WEBHOOK_USER,
    Attempt,
    HttpRequest,
    Visit,
    secret_of,
)
from relay.test.support.access.strategies import choice, mostly, without_none

visits = st.builds(
    Visit,
    listener=choice(*LISTENERS),
    origin=choice(*[""] * 7, OWN_PAGE, PARTNER, STRANGER),
    proxy_header=mostly("", "x-forwarded-for", "forwarded"),
)
_claims = section(
    authrole=choice(*ROLES, None),
    realm=mostly(None, "acme"),
    tenant=mostly(None, "acme"),
    permissions=mostly(False, True).flatmap(lambda is_set: permissions if is_set else st.none()),
    rights=choice(None, {"subscribe": ["open.**"]}),
    subscriptions=mostly(None, [INBOX]),
    channels=mostly(None, ["staff:board"]),
    feeds=mostly(None, [INBOX]),
    exp=choice(TICK_S * 99.5, TICK_S * 0.5),
)
_token_flaws = choice(
    *[{}] * 12,
    {"aud": "another service"},
    {"iss": "another issuer"},
    {"verified": False},
    {"exp": TICK_S * -0.1},
    {"iat": TICK_S * -2},
    {"padding": "x" * 2000},
)


@st.composite
def tokens(draw, model, key=None):
    """Draw a token for the configured issuer, or one that is signed with ``key``."""
    (issuer,) = model.logins.auth.get("jwt") or [{"secret": secret_of("the-issuer")}]
    claims = dict(zip(("sub", "uid"), TOKEN_USERS, strict=True))
    claims |= without_none({"iat": 0, "aud": issuer.get("audience"), "iss": issuer.get("issuer"), "verified": True})
    claims |= draw(_claims) | draw(_token_flaws)
    return sign(key or key_of(issuer), claims | {name: model.now + claims[name] for name in ("iat", "exp")})


def _accounts(model, listener):
    """Return the fields of an attempt for each way of logging in that the settings seem to offer."""
    auth = model.logins.auth
    accounts = [{"method": "anonymous"}, {"method": "anonymous"}, {"method": "ticket"}]
    for user in auth.get("wamp", ()):
        secret = user.get("secret") or user.get("ticket") or secret_of(f"wamp-{user['realm']}")
        for method, name in (("ticket", "ticket"), ("wampcra", "secret"), ("cryptosign", "public_keys")):
            if name in user and (len(auth["wamp"]) < 3 or listener in user.get("listeners", [listener])):
                accounts.append({"method": method, "user": user["name"], "secret": secret, "realm": user["realm"]})
    for user in auth.get("static", ()):
        number = int(user["password_scrypt"] == hash_of(secret_of("static", 1)))
        accounts += [{"method": "ticket", "user": user["name"], "secret": secret_of("static", number)}] * 2
    if auth.get("jwt"):
        accounts += [{"method": "ticket", "token": None}] * 4
    if auth.get("http"):
        accounts += [{"method": "ticket", "token": WEBHOOK_KEY}] * 2
        accounts += [{"method": "ticket", "user": WEBHOOK_USER, "secret": secret_of(WEBHOOK_USER)}]
        accounts += [{"method": "anonymous", "carrier": carrier} for carrier in ("cookie", "header")]
    if {"authenticator", "authenticators"} & set(model.logins.procedures):
        tickets = [("ticket", user) for user in ("pat", "pat", "pam", "trudy")]
        for method, user in (*tickets, ("wampcra", "pat"), ("cryptosign", "pat")):
            accounts.append({"method": method, "user": user, "secret": secret_of(user)})
    return accounts


@st.composite
def attempts(draw, model):
    visit = draw(visits)
    listener = model.logins.listeners.get(visit.listener, {})
    fields = {"realm": draw(choice("", "", *REALMS)), **draw(choice(*_accounts(model, visit.listener)))}
    if fields["method"] == "cryptosign":
        fields["prefers_cryptosign2"] = draw(st.booleans())
    if "token" in fields:
        fields["token"] = draw(tokens(model, fields["token"]))
    attempt = Attempt(visit, **fields)

    flaw = draw(choice(*[""] * 12, "wrong secret", "empty secret", "other realm", "name"))
    if flaw == "wrong secret" and attempt.secret:
        attempt = replace(attempt, secret=secret_of("nobody"))
    elif flaw == "empty secret" and attempt.secret:
        attempt = replace(attempt, secret="")
    elif flaw == "other realm":
        attempt = replace(attempt, realm=draw(choice(*REALMS)))
    elif flaw == "name" and attempt.method == "ticket" and not attempt.has_credential:
        attempt = replace(attempt, user="nick")

    if attempt.method in ("ticket", "anonymous") and "mqtt" in listener.get("protocols", ["mqtt"]):
        attempt = replace(attempt, protocol=draw(choice("wamp", "wamp", "relay", "mqtt")))
    if attempt.protocol == "mqtt":
        if visit == Visit(visit.listener) and not attempt.carrier and draw(st.booleans()):
            attempt = replace(attempt, protocol="raw mqtt")
        return replace(attempt, realm="")
    if attempt.protocol == "wamp" and not attempt.realm:
        own_realm = listener.get("realm", "default")
        return replace(
            attempt, realm=own_realm if setting(listener, "wamp.realms") else draw(mostly(own_realm, "realm1"))
        )
    return attempt


@st.composite
def http_requests(draw, model):
    visit = draw(visits)
    bridges = setting(model.logins.listeners.get(visit.listener, {}), "wamp.http_bridges", ())
    paths = [bridge["path"] for bridge in bridges] * 4
    path = draw(choice(*paths, "/publish", "/api/v1/publish", "/api/v1/session.list", *PAGES))
    if path in PAGES:
        return HttpRequest(replace(visit, origin=""), path)
    if path.startswith("/api/"):
        # A wrong key is answered only after a second.
        is_known = any(key["hash"] == hash_of(API_KEY) for key in model.settings["api"]["keys"])
        name = draw(choice(*TOPICS)) if path.endswith("/publish") else ""
        return HttpRequest(replace(visit, origin=""), path, name, secret=draw(mostly(API_KEY, "")) if is_known else "")

    bridge = next((bridge for bridge in bridges if bridge["path"] == path), {})
    name = draw(choice(*(TOPICS if path == "/publish" else PROCEDURES)))
    request = HttpRequest(visit, path, name, bridge.get("key", ""), bridge.get("secret", ""))
    flaws = ({"secret": ""}, {"secret": secret_of("nobody")}, {"key": "another"}, {"age_s": TICK_S / 10})
    return replace(request, **draw(mostly({}, *flaws)))
