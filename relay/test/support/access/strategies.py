"""Hypothesis strategies for the model's configurations and credentials.

Values are repeated to weight them: a search gets nowhere unless most logins and subscriptions succeed.
"""

from hypothesis import strategies as st

from relay.test.support.access.model import (
    CHANNELS,
    PATTERNS,
    PROCEDURE_ROLE,
    QUEUE,
    USERS,
    Configuration,
    Credential,
    Policy,
)


def choice(*values):
    return st.sampled_from(values)


def mostly(usual, *others):
    """Return a strategy that gives ``usual`` four times out of five."""
    return choice(*[usual] * 4 * len(others), *others)


def usually(strategy):
    """Return a strategy that gives None one time out of five."""
    return mostly(True, False).flatmap(lambda is_set: strategy if is_set else st.none())


def without_none(section):
    return {key: value for key, value in section.items() if value is not None}


numbers = choice(*range(6))
users = choice(*USERS)
realms = mostly("default", "acme")
channels = choice(*CHANNELS)
names = choice(*CHANNELS, *PATTERNS)
name_lists = st.just(CHANNELS) | st.just(PATTERNS) | st.lists(names, min_size=1, max_size=3, unique=True)

_LISTS = (["**"], ["**"], ["room.*", "dm.*", "news"], ["user.{user}", "room.*"], ["news", "room.a"], ["dm.*"], [])
USER_DENIAL = {"subscribe": ["user.{user}"], "publish": ["user.{user}"]}
_DENIALS = ({"subscribe": ["room.staff"]}, {"subscribe": ["user.*"], "publish": ["room.a"]}, USER_DENIAL)
permissions = st.fixed_dictionaries(
    {
        "subscribe": choice(*_LISTS),
        "publish": choice(*_LISTS),
        "presence": choice(*_LISTS),
        "history": choice(None, None, ["**"], ["dm.*", "room.a"], []),
        "call": choice(["**"], ["**"], ["**"], ["$wamp.**"], None),
        "push": choice(None, ["**"], ["**"]),
        "enqueue": choice(None, None, [QUEUE], []),
        "unmetered": choice(None, None, ["**"], ["user.{user}", "room.*"], ["news", QUEUE]),
        "bind": choice(None, ["bob"], ["bob", "{user}"]),
        "user_channels": choice(None, None, ["dm.*"]),
        "deny": choice(None, None, None, *_DENIALS),
        "as_subscriber": choice(None, None, {"publish": ["room.*"]}, {"presence": ["**"], "history": ["room.*"]}),
    }
).map(without_none)

PERMISSION_HOLDERS = ("jwt", "static", "http", "procedure", "guest")
permission_settings = st.fixed_dictionaries(
    dict.fromkeys(("jwt", "static", "http"), usually(permissions)) | dict.fromkeys(("procedure", "guest"), permissions)
)
"""A role or a guest without ``permissions`` is refused, which the models of sites and of guests cover."""
orders = choice(
    ("static", "jwt", "procedure", "http"),
    ("static", "jwt", "procedure", "anonymous"),
    ("jwt", "procedure", "static", "http"),
    ("jwt", "static", "http", "procedure", "anonymous"),
    ("anonymous", "jwt", "procedure", "http"),
    ("jwt", "http"),
    ("jwt", "static"),
)
budgets = choice("", "ample", "empty")
configurations = st.builds(
    Configuration,
    order=orders,
    permissions=permission_settings,
    guest_tokens=st.booleans(),
    require_expiry=choice(None, None, True, False),
    budget=budgets,
)

WIDE_HOOKS = {"subscribe": ["room.*", "dm.*"], "publish": ["room.*"]}
NO_HOOKS = {"subscribe": [], "publish": []}
NARROW_HOOKS = {"subscribe": ["room.staff", "news"], "publish": ["**"]}
PLUGIN_HOOKS = NO_HOOKS | {"plugins": ("chats", "rooms")}
MIXED_HOOKS = NARROW_HOOKS | {"plugins": ("rooms",)}
HOOKS = (WIDE_HOOKS, NO_HOOKS, NARROW_HOOKS, PLUGIN_HOOKS, MIXED_HOOKS)

policies = st.builds(
    Policy,
    admits_guests=st.booleans(),
    proof=choice("secret", "", "ticket", "pubkey", "authorized_keys"),
    refused_user=choice("eve", "bob", ""),
    approval=choice({}, {"expires_in_s": 3600}, {"info": {"nickname": "A"}}),
    roles=st.dictionaries(choice("static", "jwt", "http"), st.just("staff")),
    methods=mostly(None, ("wampcra",), ("ticket", "anonymous")),
    authorized_roles=choice((), (PROCEDURE_ROLE, "staff"), ("anonymous",)),
    role_claim=mostly("api_role", "another_claim"),
)

valid_tokens = st.builds(Credential, st.just("token"), users, realm=realms, permissions=st.none() | permissions)
tokens = st.builds(
    Credential,
    kind=st.just("token"),
    user=choice(*USERS, *USERS, ""),
    flaw=mostly("", "forged", "expired"),
    realm=choice(*["default"] * 9, "acme"),
    permissions=st.none() | permissions,
    channel=choice(*[""] * 15, "room.a"),
    is_endless=mostly(False, True),
)


def credentials(kinds):
    """Return a strategy for right and wrong credentials of these kinds."""
    by_kind = {"token": tokens, "nothing": st.just(Credential("nothing"))}
    for kind in ("password", "cookie", "wampcra", "cryptosign", "cryptosign2"):
        by_kind[kind] = st.builds(Credential, st.just(kind), choice("ann", *USERS), choice("", "", "forged"))
    return choice("token", *kinds).flatmap(by_kind.get)


token_changes = choice(
    *[{}] * 6,
    {"flaw": "forged"},
    {"flaw": "expired"},
    {"user": "bob"},
    {"realm": "acme"},
    {"channel": "news"},
    {"is_endless": True},
)
"""Ways to spoil a token that is made for a session, or none."""

configuration_changes = st.one_of(
    st.fixed_dictionaries({"permissions": permission_settings}),
    st.fixed_dictionaries({"order": orders}),
    st.fixed_dictionaries({"budget": budgets}),
    choice({"key": 1}, {"password": 1}, {"guest_tokens": False}),
)
