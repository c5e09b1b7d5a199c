"""A Crossbar.io-style service that authenticates and authorizes WAMP clients.

    python -m relay.test.interop.peers.wamp_backend URL SECRET

Prints "ready" once its procedures are registered, then runs until it is killed.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from autobahn.twisted.component import Component, run
from autobahn.wamp.exception import ApplicationError

Json = Any

USERS: Final[dict[str, dict[str, Json]]] = {
    "joe": {"role": "frontend", "ticket": "secret!!!", "extra": {"plan": "free"}},
    "peter": {"role": "frontend", "secret": "secret1"},
    "eve": {"role": "nosuch", "ticket": "secret!!!"},
}
KEY: Final = "03a107bff3ce10be1d70dd18e74bc09967e4d6309ba50d5f1ddc8664125531b8"
authorizations: Final[list[str]] = []


def authenticate(realm: str, authid: str, details: dict[str, Json]) -> Json:
    """Authenticate by ticket, WAMP-CRA or cryptosign."""
    method = details["authmethod"]
    if method == "cryptosign":
        if details["authextra"]["pubkey"] == KEY:
            return {"realm": realm, "authid": "key", "role": "backend"}
        raise ApplicationError("com.example.unknown_key", "no such key")
    if method == "ticket" and details["ticket"] == "open sesame":
        return "frontend"
    if authid not in USERS:
        raise ApplicationError("com.example.no_such_user", f"could not authenticate {authid}")
    return USERS[authid]


def authorize(session: dict[str, Json], uri: str, action: str, options: dict[str, Json]) -> Json:
    """Authorize an action of a session with the role ``frontend``."""
    authorizations.append(f"{session['authid']} {action} {uri}")
    if uri.startswith("com.secret"):
        return False
    return {"allow": True, "disclose": action == "call", "cache": uri == "com.cached"}


def main() -> None:
    url, secret = sys.argv[1:]
    component = Component(
        transports=url, realm="realm1", authentication={"wampcra": {"authid": "backend", "secret": secret}}
    )

    @component.on_join  # type: ignore[untyped-decorator]  # autobahn has no types
    async def joined(session: Any, details: Any) -> None:
        await session.register(authenticate, "com.example.authenticate")
        await session.register(authorize, "com.example.authorize")
        await session.register(lambda: list(authorizations), "com.example.asked")
        print("ready", file=sys.__stdout__, flush=True)  # Autobahn redirects sys.stdout to its log

    run([component], log_level="error")


if __name__ == "__main__":
    main()
