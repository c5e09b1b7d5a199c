"""``relay token``: the operations on tokens, and tokens made from the secret that a configuration has."""

from __future__ import annotations

import json
import os
import time
from typing import Final

import click

from relay.cli.admin import group
from relay.cli.param_types import FiniteRange
from relay.config.auth import Permit
from relay.config.loader import load as config_load
from relay.config.types import SECONDS_MAX
from relay.core.auth.token_issuer import issuer as issuer_of
from relay.core.auth.token_issuer import make_token
from relay.errors import BadName, ConfigError
from relay.wire.names import check_pattern

CONFIG: Final = "relay.yaml"
ACTIONS: Final = Permit.__struct_fields__


def _permission(action: str) -> click.Option:
    return click.Option([f"--{action}"], multiple=True, metavar="PATTERN", help=f"May {action}; may be repeated.")


@click.group(invoke_without_command=True, no_args_is_help=True)
@click.option("--user", default="", help="Print a token for this user.")
@click.option("--config", "file", type=click.Path(), default=CONFIG, show_default=True,
              help="The node's configuration, with the secret.")  # fmt: skip
@click.option("--for", "lifetime_s", type=FiniteRange(1, SECONDS_MAX), default=86_400.0, show_default=True,
              help="Lifetime in seconds.")  # fmt: skip
@click.pass_context
def token(context: click.Context, /, user: str, file: str, lifetime_s: float, **actions: tuple[str, ...]) -> None:
    """Make tokens with a configuration's secret, and revoke tokens.

    \b
    relay token --user ann                                    with the permissions of the configuration
    relay token --user ann --publish 'room.*' --call '**'     with these alone
    """
    if context.invoked_subcommand is not None:
        return
    if not user:
        raise click.UsageError("--user is needed: whom the token is for")
    may = tuple(f"{action}={pattern}" for action in ACTIONS for pattern in actions[action])
    context.invoke(make, user=user, file=file, issuer="", may=may, lifetime_s=lifetime_s, realm="", as_json=False)


token.params += [_permission(action) for action in ACTIONS]
for _verb, _command in group("token", "").commands.items():
    token.add_command(_command, _verb)


@token.command()
@click.argument("user")
@click.option("--config", "file", type=click.Path(), required=True, help="The node's configuration, with the secret.")
@click.option(
    "--issuer", default="", metavar="NAME", help="Name of the auth.jwt entry; needed if several have a secret."
)
@click.option("--may", multiple=True, metavar="ACTION=PATTERN",
              help="Permission of the token; may be repeated. Default: those of the entry.")  # fmt: skip
@click.option("--for", "lifetime_s", type=FiniteRange(1, SECONDS_MAX), default=3600.0, show_default=True,
              help="Lifetime in seconds.")  # fmt: skip
@click.option("--realm", default="", help="Realm (name space).")
@click.option("--json", "as_json", is_flag=True, help='Print {"token": …, "claims": …}.')
def make(
    user: str, file: str, issuer: str, may: tuple[str, ...], lifetime_s: float, realm: str, as_json: bool
) -> None:
    """Print a token with which USER is let in: for trying things, and for operators.

    \b
    relay session list --token "$(relay token make ops --config relay.yaml --may 'call=$admin.**')"
    """
    entry = issuer_of(config_load.load(file, os.environ).auth.jwt, issuer)
    made, claims = make_token(entry, user, _permissions(may), lifetime_s, time.time(), realm)
    click.echo(json.dumps({"token": made, "claims": claims}, ensure_ascii=False) if as_json else made)


def _permissions(may: tuple[str, ...]) -> dict[str, list[str]]:
    """``ACTION=PATTERN`` as the claim has it. Raises ``ConfigError``."""
    found: dict[str, list[str]] = {}
    for each in may:
        action, _, pattern = each.partition("=")
        if action not in Permit.__struct_fields__:
            raise ConfigError(f"--may {each}: ACTION=PATTERN, with one of {', '.join(Permit.__struct_fields__)}")
        try:
            check_pattern(pattern)
        except BadName as error:
            raise ConfigError(f"--may {each}: {error}") from None
        found.setdefault(action, []).append(pattern)
    return found
