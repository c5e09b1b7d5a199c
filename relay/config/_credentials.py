"""Lists the settings of the ``auth`` section that configure credentials."""

from typing import Final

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
