"""Hypothesis strategies for hand-written sites.

A site has the form of relay's own settings, except that its listeners are a mapping by name and have no addresses.
"""

from hypothesis import strategies as st

from relay.test.support.access.clients import public_key
from relay.test.support.access.model import REALMS
from relay.test.support.access.sites.application import APPLICATION_URL, PUBLIC_KEY_FILE, issuer_pem
from relay.test.support.access.sites.logins import hash_of
from relay.test.support.access.sites.world import (
    AUTHENTICATOR,
    AUTHORIZERS,
    CROSSBAR_CONVENTIONS,
    GUEST_ROLE,
    IN_PROCESS,
    INBOX,
    LISTENERS,
    LOOPBACK,
    PARTNER,
    REFUSING_AUTHENTICATOR,
    REMOTE,
    SECRET_MARKER,
    TICK_S,
    TRUSTED_ROLE,
    secret_of,
)
from relay.test.support.access.strategies import choice, mostly, usually, without_none

ACTIONS = ("call", "register", "publish", "subscribe")
ROLES = ("staff", "member", GUEST_ROLE)
API_KEY = f"relay_{secret_of('the-shop')}"


def section(*variants, **settings):
    """Return a strategy for a section, from which the settings that are None are left out.

    Args:
        variants: Strategies for further settings that depend on each other.
        settings: A strategy or a fixed value for each setting.
    """
    strategies = {
        name: each if isinstance(each, st.SearchStrategy) else st.just(each) for name, each in settings.items()
    }
    parts = st.tuples(st.fixed_dictionaries(strategies), *variants)
    return parts.map(lambda parts: without_none({name: value for part in parts for name, value in part.items()}))


def sometimes(strategy):
    """Return a strategy that gives None one time out of three."""
    return choice(True, True, False).flatmap(lambda is_set: strategy if is_set else st.none())


def entries(*strategies):
    """Return a strategy for a list with one entry from each strategy, unless that gives None."""
    return st.tuples(*strategies).map(lambda values: [value for value in values if value is not None] or None)


realms = mostly(None, "acme")
authroles = choice(*["staff", None, "member", GUEST_ROLE] * 2, TRUSTED_ROLE)
subscriptions = choice(None, [INBOX])
on_listeners = mostly(None, *([name] for name in LISTENERS))
permissions = choice(
    {action: ["**"] for action in ACTIONS},
    {action: ["open.**", "staff.**", "auth.**"] for action in ACTIONS},
    {action: ["open.**"] for action in ACTIONS},
    {"subscribe": ["staff.**", "open.news"], "call": ["open.echo"], "register": [AUTHENTICATOR, "staff.**"]},
    {"publish": ["**"], "call": ["staff.**"]},
)
_GRANT = {"permissions": sometimes(permissions), "authrole": authroles, "subscriptions": subscriptions}

# Credentials

static_users = section(
    name=mostly("ann", "amy"),
    password_scrypt=mostly(*(hash_of(secret_of("static", number)) for number in (0, 1))),
    realm=realms,
    **_GRANT,
)


def wamp_users(realm):
    secret = secret_of(f"wamp-{realm}")
    salting = section(salt=choice("salt", "pepper"), iterations=choice(1, 2), keylen=choice(None, 16))
    return section(
        section(secret=secret, salting=st.none() | salting) | st.just({}),
        name=mostly("bob", "bea"),
        realm=realm,
        ticket=mostly(secret, None),
        public_keys=mostly([public_key(secret)], [public_key(secret_of("another-device"))]),
        listeners=on_listeners,
        **_GRANT,
    )


issuer_keys = choice(
    *[{"algorithms": ["HS256"], "secret": secret_of("the-issuer")}] * 4,
    {"algorithms": ["HS256"], "secret": f"{SECRET_MARKER}short", "allow_short_secret": True},
    {"algorithms": ["EdDSA"], "public_key": issuer_pem("public_key")},
    {"algorithms": ["EdDSA"], "public_key_file": PUBLIC_KEY_FILE},
    {"algorithms": ["EdDSA"], "jwks_url": f"{APPLICATION_URL}/keys"},
)
issuers = section(
    issuer_keys,
    name=choice(None, "wamp", "wamp", "own", IN_PROCESS),
    audience=choice(None, "relay"),
    allow_any_audience=mostly(None, True),
    issuer=choice(None, "https://issuer.example"),
    required_claims=choice(None, {"verified": True}),
    token_kind=choice(*[None] * 7, "login", "login", "subscription"),
    leeway_s=choice(None, TICK_S * 0.2),
    age_s_max=choice(None, TICK_S * 1.5),
    token_bytes_max=choice(None, 1500),
    user_claim=mostly(None, "uid"),
    realm_claim=mostly(None, "tenant"),
    permissions_claim=mostly(None, "rights"),
    subscriptions_claim=mostly(None, "feeds"),
    granted_channels_claims=choice(None, ["channels"]),
    authrole_claim=mostly("authrole", None),
    **_GRANT,
)
webhooks = section(
    name=choice(None, "accounts"),
    url=f"{APPLICATION_URL}/login",
    secret=choice(*[secret_of("the-webhook")] * 9, None),
    cookies=mostly(["sessionid"], None),
    headers=choice(None, ["X-Session"]),
    static_headers=mostly(None, [{"name": "X-Tenant", "value": secret_of("acme")}]),
    timeout_s=60,
    **_GRANT,
)
# A node refuses most sites whose guests have no permissions.
_GUESTS = {"names": choice(None, True, False), "permissions": usually(permissions), "authrole": authroles}

# Roles and procedures

rules = st.lists(
    section(
        choice(
            {"uri": "open.", "match": "prefix"},
            {"uri": "", "match": "prefix"},
            {"uri": "staff.", "match": "prefix"},
            {"uri": "staff.pay"},
            {"uri": "open.news"},
            {"uri": "open..pay", "match": "wildcard"},
        ),
        allow=choice(list(ACTIONS), list(ACTIONS), ["subscribe", "call"], ["publish", "register"], None),
        disclose=choice(None, ["call"]),
    ),
    min_size=1,
    max_size=3,
    unique_by=lambda rule: rule["uri"],
)
role_checks = st.one_of(section(authorizer=choice(*AUTHORIZERS)), section(rules=rules), st.just({}))


def roles_named(name):
    """Return a strategy for the entries of one role, which exists everywhere, in some realms, or nowhere."""

    def in_realms(names):
        return st.tuples(
            *(section(role_checks, name=name, realm=each, permissions=sometimes(permissions)) for each in names)
        )

    return choice([None], [None], [None], REALMS, REALMS, ["default"], ["acme"], []).flatmap(in_realms)


roles = st.tuples(*map(roles_named, ROLES)).map(lambda groups: [role for group in groups for role in group] or None)
authenticator_names = choice(*[AUTHENTICATOR] * 9, REFUSING_AUTHENTICATOR)


def authenticators_for(method):
    return section(
        method=method,
        procedure=authenticator_names,
        realm=mostly(None, *REALMS),
        listeners=on_listeners,
        default_role=choice("member", None),
    )


authenticators = entries(
    authenticators_for("ticket"),
    sometimes(authenticators_for("wampcra")),
    st.none() | authenticators_for("cryptosign"),
    st.none() | authenticators_for("anonymous"),
)
procedures = section(
    st.one_of(
        section(authenticators=authenticators),
        section(authenticator=authenticator_names, methods=choice(None, ["ticket", "anonymous"], ["wampcra"])),
        st.just({}),
    ),
    section(
        authorizer=choice(*AUTHORIZERS),
        authorized_roles=choice(["anonymous"], ["user"], ["user", "anonymous", TRUSTED_ROLE]),
    )
    | st.just({}),
    realm=realms,
    roles=roles,
    headers=mostly(None, ["User-Agent"]),
    cached_max=mostly(None, 1),
    timeout_s=60,
)
auth = section(
    order=choice(
        ["static", "jwt", "anonymous", "procedure", "http"],
        ["static", "jwt", "anonymous-if-alone", "procedure", "http"],
        ["anonymous", "jwt", "static", "procedure"],
        None,
    ),
    allow_anonymous=choice(None, True),
    anonymous=section(enabled=mostly(None, False), any_realm=choice(None, True), **_GUESTS),
    static=entries(sometimes(static_users)),
    wamp=entries(sometimes(wamp_users("default")), st.none() | wamp_users("acme")),
    jwt=entries(issuers),
    http=entries(st.none() | webhooks),
    procedures=procedures,
    required_roles=mostly(None, ["staff"], [GUEST_ROLE]),
)

# Listeners


def bridges(path, kind):
    return section(
        section(key=mostly("shop", "till"), secret=secret_of("the-bridge")) | st.just({}),
        path=path,
        kind=kind,
        permissions=permissions,
        realm=realms,
        authrole=authroles,
        timestamp_age_s_max=mostly(None, 0, TICK_S),
        allow=mostly(None, [LOOPBACK], [REMOTE]),
        origins=choice(None, [PARTNER], ["*"]),
        body_bytes_max=choice(*[None] * 9, 10),
        tls_required=choice(*[None] * 9, True),
    )


cookies = section(
    name=mostly(None, "remember"),
    lifetime_s=choice(None, TICK_S * 0.5, TICK_S * 1.5),
    secure=mostly(None, True),
    same_site=mostly(None, "Strict"),
)
listeners = section(
    early_ack=mostly(None, True),
    protocols=mostly(["http", "websocket", "wamp", "mqtt"], ["http", "websocket", "wamp"]),
    realm=realms,
    anonymous=sometimes(section(access=choice("public", "public", "local", "off"), **_GUESTS)),
    allow=choice(*[None] * 12, [LOOPBACK], [LOOPBACK, REMOTE], [REMOTE]),
    deny=choice(*[None] * 12, [REMOTE], [REMOTE], [LOOPBACK]),
    proxies=section(trusted=mostly([LOOPBACK], None), header=mostly(None, "forwarded")),
    socket=sometimes(
        section(
            receive_buffer_bytes=choice(None, 16_384),
            send_buffer_bytes=choice(None, 16_384),
            keepalive_idle_s=choice(None, 1),
            keepalive_interval_s=choice(None, 1),
            keepalive_probes=choice(None, 3),
        )
    ),
    websocket=section(
        origins=choice(None, [PARTNER], ["*"]),
        same_origin=mostly(None, False),
        origin_required=choice(*[None] * 14, True),
        required=mostly(None, True),
        native=choice(*[None] * 9, False),
    ),
    http=section(
        choice({}, {"metrics_networks": [REMOTE]}, {"metrics": "public"}, {"metrics": "off"}),
        api=mostly(None, False),
        events=mostly(None, False),
        console=mostly(None, False),
    ),
    wamp=section(
        realms=choice(list(REALMS), None, ["default"], ["acme"]),
        methods=choice(None, None, None, ["ticket", "anonymous"], ["ticket", "wampcra", "cryptosign"], ["anonymous"]),
        conventions=choice(None, *CROSSBAR_CONVENTIONS),
        uris="verbatim",
        cookie=sometimes(cookies),
        http_bridges=entries(sometimes(bridges("/publish", "publisher")), st.none() | bridges("/call", "caller")),
    ),
)
api = section(
    keys=entries(
        section(
            name=choice("shop", "till"),
            hash=mostly(hash_of(API_KEY), hash_of("another key")),
            role=choice(None, "read", "operate"),
            realm=realms,
            names=choice(None, ["open.**"]),
        )
    ),
    this_machine=choice(None, "publish", "read"),
)
sites = section(auth=auth, api=api, listeners=section(**dict.fromkeys(LISTENERS, listeners)))

PARTS = (
    *(
        ("auth", name)
        for name in ("order", "anonymous", "allow_anonymous", "required_roles", "static", "wamp", "jwt", "http")
    ),
    *[("auth", "procedures"), ("auth", "procedures", "roles")] * 2,
    ("api",),
    *(("listeners", name) for name in LISTENERS),
    *(("listeners", name, part) for name in LISTENERS for part in ("anonymous", "http", "wamp")),
    *(("listeners", name, "wamp", "http_bridges") for name in LISTENERS),
)
"""The parts of a site that a reload takes from another one."""


def is_grant(path, value, parent):
    """Return whether the value at ``path`` only grants access, so that removing it must not allow anything more.

    The manual says that an empty list of realms, methods or roles has another meaning, and that a webhook or procedure
    also refuses the logins that later authenticators would accept.
    """
    match path:
        case ("auth", "static" | "wamp" | "jwt", _) | (*_, "wamp", "cookie") | (*_, "http_bridges", _):
            return True
        case (*_, "permissions", _, _) | (*_, "subscriptions", _) | (*_, "rules", _, "allow", _):
            return True
        case ("listeners", _) | (*_, "wamp", "realms" | "methods", _):
            return len(parent) > 1
        case (*_, "roles", _):
            return len(parent) > 1 and not {"rules", "authorizer"} & set(value)
    return False
