"""``relay token``: creates tokens from a configuration's secret, and runs the admin API's token operations."""

from __future__ import annotations

import json
import os
import time
from functools import partial
from typing import Any, Final

import click
from click.core import ParameterSource

from relay.cli.admin import group
from relay.cli.aliases import alias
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

_issuer = click.option(
    "--issuer", default="", metavar="NAME", help="Name of the auth.jwt entry; needed if several have a secret."
)
_realm = click.option("--realm", default="", help="Realm (tenant).")
_json = click.option("--json", "as_json", is_flag=True, help='Print {"token": …, "claims": …}.')
_lifetime = partial(click.option, "--for", "lifetime_s", type=FiniteRange(1, SECONDS_MAX), help="Lifetime in seconds.")
_config = partial(click.option, "--config", "file", type=click.Path(), help="The node's configuration file.")


def _parameter_name(action: str) -> str:
    return action.replace(".", "_")


def _flag(action: str) -> str:
    return "--" + _parameter_name(action).replace("_", "-")


def _permission_options(hidden: bool = False) -> list[click.Option]:
    options = []
    for action in ACTIONS:
        text = f"Add to the list {action}; may be repeated."
        options.append(click.Option([_flag(action)], multiple=True, metavar="PATTERN", hidden=hidden, help=text))
    return options


# The hidden options support ``relay token --user NAME``, an older form of ``relay token create NAME``.
@click.group(invoke_without_command=True, no_args_is_help=True)
@click.option("--user", default="", hidden=True)
@_config(default=CONFIG, hidden=True)
@_lifetime(default=DAY_S, hidden=True)
@click.pass_context
def token(context: click.Context, /, user: str, **options: Any) -> None:
    """Create, check and revoke tokens.

    "create" signs a token locally, using the node's configuration file. Without that file, use "relay admin token
    issue" to have a running node sign one.
    """
    if context.invoked_subcommand is not None:
        _reject_misplaced_restrictions(context)
        return
    if not user:
        raise click.UsageError("--user is needed; or use: relay token create USER")
    context.invoke(create, user=user, **options)


def _reject_misplaced_restrictions(context: click.Context) -> None:
    """Refuse a lifetime or permissions before a subcommand that would sign a token without them."""
    if context.invoked_subcommand not in ("create", "make", "issue"):
        return
    flags = {"lifetime_s": "--for"} | {_parameter_name(action): _flag(action) for action in ACTIONS}
    for name, flag in flags.items():
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"{flag} has no effect before `{context.invoked_subcommand}`; put it at the end")


token.params += _permission_options(hidden=True)
for _verb, _command in group("token", "").commands.items():
    # "issue" is listed as ``relay admin token issue``, so that this group shows one way to create a token.
    token.add_command(alias(_command, _verb) if _verb == "issue" else _command, _verb)


@token.command()
@click.argument("user")
@_config(default=CONFIG, show_default=True)
@_lifetime(default=DAY_S, show_default=True)
@_issuer
@_realm
@_json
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
    _print_token(user, file, issuer, granted, lifetime_s, realm, as_json, as_link)


create.params += _permission_options()


@token.command(hidden=True)
@click.argument("user")
@_config(required=True)
@_lifetime(default=3600.0, show_default=True)
@click.option("--may", multiple=True, metavar="ACTION=PATTERN", help="Grant a permission; may be repeated.")
@_issuer
@_realm
@_json
def make(user: str, file: str, issuer: str, may: tuple[str, ...], lifetime_s: float, realm: str, as_json: bool) -> None:
    """Print a token for USER. This is an older form of "relay token create"."""
    granted: dict[str, list[str]] = {}
    for each in may:
        action, _, pattern = each.partition("=")
        if action not in ACTIONS:
            raise ConfigError(f"--may {each}: expected ACTION=PATTERN, where ACTION is one of {', '.join(ACTIONS)}")
        _check(f"--may {each}", pattern)
        granted.setdefault(action, []).append(pattern)
    _print_token(user, file, issuer, granted, lifetime_s, realm, as_json)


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


def _print_token(
    user: str,
    file: str,
    issuer: str,
    granted: dict[str, list[str]],
    lifetime_s: float,
    realm: str,
    as_json: bool,
    as_link: bool = False,
) -> None:
    config = config_load.load(file, os.environ)
    entry = issuer_of(config.auth.jwt, issuer)
    signed, claims = make_token(entry, user, granted, lifetime_s, time.time(), realm)
    if as_link:
        echo(login_link(config, signed))
        return
    echo(json.dumps({"token": signed, "claims": claims}, ensure_ascii=False) if as_json else signed, as_json=as_json)
