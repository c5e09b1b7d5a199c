"""Definitions that the settings for all kinds of credentials share."""

from typing import Annotated, Final

from msgspec import Meta

AuthRole = Annotated[
    str, Meta(description="role of the sessions, for WAMP and the authorizer; empty: `user`, or else `anonymous`")
]

CREDENTIAL_KINDS: Final = {
    "keys": "secure-channel keys (auth.keys)",
    "static": "names with passwords (auth.static)",
    "wamp": "WAMP logins (auth.wamp)",
    "janus": "Janus tokens (auth.janus)",
    "jwt": "signed tokens (auth.jwt)",
    "http": "credentials for its auth webhook (auth.http)",
    "procedures": "credentials for its authenticator procedure (auth.procedures)",
}
"""A description of the credentials that each setting accepts.

The descriptions appear in the error that a client receives if it presents no credentials.
"""
