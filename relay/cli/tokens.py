"""``relay token``: creates tokens from a configuration's secret, and runs the admin API's token operations."""

from __future__ import annotations

import json
import os
import time
from typing import Final

import click

from relay.cli.admin import group
from relay.cli.param_types import FiniteRange
from relay.cli.terminal import echo
from relay.config import Config
from relay.config._permission_lists import LIST_NAMES
from relay.config.loader import load as config_load
from relay.config.types import SECONDS_MAX
from relay.core.auth.token_issuer import find_issuer as issuer_of
from relay.core.auth.token_issuer import make_token
from relay.errors import BadName, ConfigError
from relay.node.endpoints import parse_endpoint
from relay.wire.names import check_pattern

CONFIG: Final = "relay.yaml"
ACTIONS: Final = LIST_NAMES
DAY_S: Final = 86_400.0


def _parameter_name(action: str) -> str:
    return action.replace(".", "_")


def _flag(action: str) -> str:
    return "--" + _parameter_name(action).replace("_", "-")


def _permission_option(action: str) -> click.Option:
    text = f"Add to the list {action}; may be repeated."
    return click.Option([_flag(action)], multiple=True, metavar="PATTERN", help=text)


@click.group()
def token() -> None:
    """Create, check and revoke tokens.

    "create" signs a token locally, using the node's configuration file. Without that file, use "relay admin token
    issue" to have a running node sign one.
    """


for _verb, _command in group("token", "").commands.items():
    if _verb != "issue":  # That is ``relay admin token issue``, so that this group has one way to create a token.
        token.add_command(_command, _verb)


@token.command()
@click.argument("user")
@click.option(
    "--config", "file", type=click.Path(), default=CONFIG, show_default=True, help="The node's configuration file."
)
@click.option(
    "--for",
    "lifetime_s",
    type=FiniteRange(1, SECONDS_MAX),
    default=DAY_S,
    show_default=True,
    help="Lifetime in seconds.",
)
@click.option(
    "--issuer", default="", metavar="NAME", help="Name of the auth.jwt entry; needed if several have a secret."
)
@click.option("--realm", default="", help="Realm (tenant).")
@click.option("--json", "as_json", is_flag=True, help='Print {"token": …, "claims": …}.')
@click.option("--link", "as_link", is_flag=True, help='Print a link that logs USER in to a page of "relay new".')
def create(
    user: str,
    file: str,
    lifetime_s: float,
    issuer: str,
    realm: str,
    as_json: bool,
    as_link: bool,
    **actions: tuple[str, ...],
) -> None:
    """Print a token for USER, signed with a secret from the node's configuration.

    By default, the token has the permissions of the auth.jwt entry. If you grant any permissions with the options, it
    has only those.

    \b
    relay token create ann
    relay token create ann --link
    relay token create ann --publish 'room.*' --subscribe 'room.*'
    relay token create ops --call '$admin.**' --for 600
    """
    if as_link and as_json:
        raise click.UsageError("--link and --json are different formats; use only one")
    given = {action: actions[_parameter_name(action)] for action in ACTIONS}
    granted = {action: list(patterns) for action, patterns in given.items() if patterns}
    if granted.keys() == {"unmetered"}:
        raise ConfigError("--unmetered allows nothing by itself; also grant what the client needs, as in --push '**'")
    for action, patterns in granted.items():
        for pattern in patterns:
            _check(f"{_flag(action)} {pattern}", pattern)

    config = config_load.load(file, os.environ)
    entry = issuer_of(config.auth.jwt, issuer)
    signed, claims = make_token(entry, user, granted, lifetime_s, time.time(), realm)
    if as_link:
        echo(login_link(config, signed))
        return
    echo(json.dumps({"token": signed, "claims": claims}, ensure_ascii=False) if as_json else signed, as_json=as_json)


create.params += map(_permission_option, ACTIONS)


def _check(option: str, pattern: str) -> None:
    """Raise ``ConfigError``, naming the ``option``, if ``pattern`` is not valid."""
    try:
        check_pattern(pattern)
    except BadName as error:
        raise ConfigError(f"{option}: {error}") from None


def login_link(config: Config, signed_token: str) -> str:
    """Return the local URL of the site's own page. The token is in the fragment, which a browser does not send."""
    # Imported lazily: it loads the HTTP server, which the other token commands do not need.
    from relay.node.process.banner import local_address

    for listener in config.listeners:
        if listener.http.files and "port" in parse_endpoint(listener.address).options:
            scheme = "http" if listener.tls is None else "https"
            return f"{scheme}://{local_address(listener)}/#token={signed_token}"
    raise ConfigError("--link: no listener serves your pages on a port; set a listener's http.files, or omit --link")
