"""The manual's rules for WAMP's URIs (wamp.md, "URIs and names"), for users whose names look like each other's escapes.

Like ``model``, this module imports nothing from relay.
"""

from hypothesis import strategies as st

SEGMENTS = {"ann.lee": "ann%2Elee", "ann%2Elee": "ann%252Elee", "ann%252Elee": "ann%25252Elee", "ann": "ann"}
"""What ``{user}`` stands for in the permissions of each user (permissions.md)."""
ATTEMPTS = (*SEGMENTS, "ann%25252Elee", "ann%2elee", "%61nn", "*", "**", "%2A")
"""What clients write in place of ``{user}``."""
LISTENERS = ("first", "second")

listener_spellings = st.tuples(*[st.sampled_from(("verbatim", "escaped"))] * len(LISTENERS))


def listener_settings(spellings):
    return [
        {"name": name, "address": "tcp:0", "protocols": ["wamp", "websocket"], "wamp": {"uris": uris}}
        for name, uris in zip(LISTENERS, spellings, strict=True)
    ]


def channel_of(user):
    return f"user.{SEGMENTS[user]}.orders"


def name_for(uri, spelling):
    """Return the name that a URI leads to, or None if it is invalid."""
    if spelling == "escaped":
        return uri.replace("%", "%25").replace("*", "%2A")
    return None if "*" in uri else uri


def uri_for_authorizer(name, spellings):
    """Return the one URI under which the authorizer is asked about a name, on a node with these listeners."""
    return name if "verbatim" in spellings else name.replace("%25", "%")
