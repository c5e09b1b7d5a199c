"""Runs a component that was written for Crossbar as a process of its own, with its code unchanged.

python -m relay.compat.crossbar.component backend.Backend --url ws://127.0.0.1:8099/ws --realm realm1
"""

from __future__ import annotations

import json
import os
import pkgutil
import sys
from typing import Any

import click


def _with_login(session_class: Any, authid: str, secret: str) -> Any:
    """Return a subclass that logs in by ``wampcra``. Inside Crossbar, a component gets its role without a login."""
    from autobahn.wamp.auth import compute_wcs

    def join_realm(session: Any) -> None:
        session.join(session.config.realm, ["wampcra"], authid)

    def sign_challenge(session: Any, challenge: Any) -> Any:
        return compute_wcs(secret, challenge.extra["challenge"]).decode()

    return type(session_class.__name__, (session_class,), {"onConnect": join_realm, "onChallenge": sign_challenge})


@click.command()
@click.argument("classname")
@click.option("--url", required=True, help="The node's WebSocket or RawSocket URL.")
@click.option("--realm", required=True, help="The realm to join.")
@click.option("--authid", default="", help="The user in auth.wamp to log in as. Without it, the class logs in itself.")
@click.option("--secret-env", default="", help="The environment variable that holds the user's secret.")
@click.option("--path", "paths", multiple=True, help="A directory from which to import the class.")
@click.option("--extra", default="{}", help="The component's `extra`, as JSON.")
def main(
    classname: str, url: str, realm: str, authid: str, secret_env: str, paths: tuple[str, ...], extra: str
) -> None:
    """Run the ApplicationSession CLASSNAME, and reconnect it whenever the connection is lost."""
    from autobahn.twisted.wamp import ApplicationRunner

    secret = os.environ.get(secret_env, "")
    if authid and not secret:
        raise click.UsageError(f"{authid} needs a secret; set the variable that --secret-env names ({secret_env})")
    try:
        settings = json.loads(extra)
    except ValueError as error:
        raise click.UsageError(f"--extra is not JSON: {error}") from None

    sys.path[:0] = paths
    session_class = pkgutil.resolve_name(classname)
    if authid:
        session_class = _with_login(session_class, authid, secret)
    runner: Any = ApplicationRunner(url, realm, extra=settings)
    runner.run(session_class, auto_reconnect=True)


if __name__ == "__main__":
    main()
