"""Declares ``relay expose`` and ``relay forward``. Their implementation is in ``tunnels_run``."""

from __future__ import annotations

import os
from typing import Any, Final

import click
from click.core import ParameterSource

from relay.cli.client import connection
from relay.cli.param_types import FiniteRange
from relay.cli.terminal import echo

_PUBLIC_RESTRICTIONS: Final = ("allow", "deny", "path")
_RESTRICTIONS: Final = ("to", *_PUBLIC_RESTRICTIONS)
_OTHER_TUNNEL_OPTIONS: Final = (
    "name",
    "port",
    "host",
    "host_header",
    "rewrite_responses",
    "balance",
    "weight",
    "bytes_per_s_max",
    "proxy_protocol",
    "health_s",
    "health_path",
)

_drain = click.option(
    "--drain",
    "drain_s",
    type=FiniteRange(min=0),
    default=30.0,
    show_default=True,
    help="After Ctrl-C or SIGTERM, wait this many seconds for open connections. A second signal closes them.",
)
_wait = click.option("--wait", "waits_for_node", is_flag=True, help="If no node is reachable yet, keep trying.")
_quiet = click.option("--quiet", "-q", is_flag=True, help="Print no QR code, and no line for each request.")


@click.command()
@click.argument("kind", required=False, type=click.Choice(["http", "tcp", "udp"]))
@click.argument("target", required=False)
@click.option("--name", default="", help="Name of the tunnel; for http its subdomain. Default: a generated one.")
@click.option("--port", type=click.IntRange(1, 65_535), help="tcp, udp: the port at the node. Default: any free one.")
@click.option("--host", default="", help="http: this host instead of NAME.DOMAIN.")
@click.option("--host-header", default="", metavar="HOST", help="http: send this Host to the service, as in localhost.")
@click.option(
    "--rewrite-responses", is_flag=True, help="http: replace the host of --host-header in cookies and all redirects."
)
@click.option("--path", default="", help="http: only this path and all below it.")
@click.option(
    "--http-password",
    envvar="RELAY_HTTP_PASSWORD",
    help="http: visitors must give this password. Safer in the environment, where other users cannot see it. "
    "[RELAY_HTTP_PASSWORD]",
)
@click.option("--to", multiple=True, metavar="USER", help="tcp: no public port; only USER may `relay forward` to it.")
@click.option(
    "--balance",
    type=click.Choice(["round_robin", "weighted", "sticky"]),
    help="Share the name with your other clients that use this option; do not take it over.",
)
@click.option("--weight", type=click.IntRange(1, 256), help="This client's share, for weighted and sticky.")
@click.option("--from", "allow", multiple=True, metavar="NETWORK", help="Allow only this network (CIDR).")
@click.option("--not-from", "deny", multiple=True, metavar="NETWORK", help="Deny this network (CIDR).")
@click.option("--rate", "bytes_per_s_max", type=click.IntRange(min=1), help="Bytes per second in each direction.")
@click.option("--proxy-protocol", type=click.IntRange(1, 2), help="Send a PROXY protocol header of this version.")
@click.option("--health", "health_s", type=FiniteRange(min=0.01), help="Health check interval in seconds.")
@click.option("--health-path", default="", help="Check health with a GET of this path, instead of only connecting.")
@click.option(
    "--allow",
    "targets",
    multiple=True,
    metavar="TARGET",
    help="Let the node's operators open tunnels to TARGET (relay tunnel open).",
)
@click.option("--config", "file", type=click.Path(dir_okay=False), help="Tunnels and forwards from a file.")
@click.option(
    "--forever", is_flag=True, help="Never give up: retry the login, and each entry by itself, after any failure."
)
@click.option(
    "--token-file",
    type=click.Path(readable=False),
    envvar="RELAY_TOKEN_FILE",
    help="Read each token from this file, instead of using --token. [RELAY_TOKEN_FILE]",
)
@_wait
@_drain
@_quiet
@connection
def expose(**options: Any) -> None:
    """Make the service at TARGET (PORT, HOST:PORT, unix:PATH or an http URL) reachable through a node.

    \b
    relay expose http 3000 --name demo
    relay expose tcp 22
    relay expose udp 27015
    relay expose --config tunnels.yaml --forever
    """
    if not options["target"] and (options["kind"] or not (options["file"] or options["targets"])):
        raise click.UsageError("give a kind and a target, as in: relay expose http 3000")
    _check_http_password(options)
    _check_tunnel_options(options)
    source_of = click.get_current_context().get_parameter_source
    if source_of("token") is ParameterSource.COMMANDLINE and source_of("token_file") is ParameterSource.ENVIRONMENT:
        options["token_file"] = None
    if source_of("password") is ParameterSource.COMMANDLINE:
        _warn_of_login_password(options)
    if options["forever"]:
        from relay.cli.tunnels_forever import run_forever

        raise SystemExit(run_forever(options))
    from relay.cli.tunnels_run import run_expose

    raise SystemExit(run_expose(options))


def _check_http_password(options: dict[str, Any]) -> None:
    """Refuse a password that would leave a tunnel open although its owner believes it protected."""
    password = options["http_password"]
    if password is None:
        password = os.environ.get("RELAY_HTTP_PASSWORD")  # click takes an empty variable for an absent one.
    if password == "":
        raise click.UsageError("--http-password or RELAY_HTTP_PASSWORD is empty; give a password, or leave it out")
    if password and (options["file"] or options["kind"] != "http"):
        raise click.UsageError(
            "--http-password or RELAY_HTTP_PASSWORD is only for: relay expose http TARGET; "
            "with --config, give each entry its own password"
        )


def _check_tunnel_options(options: dict[str, Any]) -> None:
    """Refuse a restriction that would apply to no tunnel, and warn of other such options."""
    if options["kind"]:
        flags = _given_flags(options, _PUBLIC_RESTRICTIONS)
        if flags and options["to"]:
            raise click.UsageError(f"{flags} would have no effect beside --to, which alone decides who may connect")
        return

    explanation = "no effect without a kind and a target; with --config, give each entry its own settings"
    flags = _given_flags(options, _RESTRICTIONS)
    if flags:
        raise click.UsageError(f"{flags} would have {explanation}")
    flags = _given_flags(options, _OTHER_TUNNEL_OPTIONS)
    if flags:
        echo(f"relay: warning: {flags} will have {explanation}", err=True)


def _given_flags(options: dict[str, Any], names: tuple[str, ...]) -> str:
    return ", ".join(option.opts[0] for option in expose.params if option.name in names and options[option.name])


def _warn_of_login_password(options: dict[str, Any]) -> None:
    """Warn of a ``--password`` that may be meant for visitors. Only the node knows whether its login needs it."""
    has_token = options["token"] or options["token_file"]
    if not options["password"] or not has_token or options["http_password"]:
        return
    problem = (
        "--password is for the login, which has a token, and protects no tunnel; use --http-password for visitors, "
        "or RELAY_PASSWORD if the login needs both"
    )
    echo(f"relay: warning: {problem}", err=True)


@click.command()
@click.argument("listen")
@click.argument("service", metavar="USER:NAME")
@_wait
@_drain
@_quiet
@connection
def forward(**options: Any) -> None:
    """Listen on LISTEN (PORT, HOST:PORT or unix:PATH) and forward to another client's service.

    The traffic goes peer to peer if the networks allow it.

    \b
    bob:  relay expose tcp 22 --to ann
    ann:  relay forward 2222 bob:22
    """
    user, _, name = options["service"].rpartition(":")
    if not user or not name:
        raise click.UsageError("name a user and a service, as in: relay forward 2222 bob:22")
    from relay.cli.tunnels_run import run_forward

    raise SystemExit(run_forward(user, name, options))
