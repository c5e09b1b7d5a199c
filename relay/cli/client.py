"""Declares the messaging commands: ``publish``, ``subscribe``, ``history``, ``push``, ``call`` and others.

Their implementation is in ``client_run``, which is imported only when one runs. ``main`` lists the exit statuses.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

import click

from relay.cli.param_types import FiniteRange

DEFAULT_URL = "tcp://127.0.0.1:8000"


def combine_options[F: Callable[..., Any]](*options: Callable[[F], F]) -> Callable[[F], F]:
    """Return a decorator that adds all of ``options`` to a command, in order."""

    def add(command: F) -> F:
        for option in reversed(options):
            command = option(command)
        return command

    return add


_json_option = click.option(
    "--json", "as_json", is_flag=True, help="Print results and errors as JSON, one object per line."
)
_url_option = click.option(
    "--url",
    "urls",
    multiple=True,
    envvar="RELAY_URL",
    default=[DEFAULT_URL],
    show_default=True,
    help="Node address: tcp://, tls://, unix:, udp://, kcp://, quic://, ws://, wss:// or auto://. Add ?form=json for "
    "the JSON encoding, ?key=SHA256:… or ?key=first-use for the secure channel, or ?cipher=…&profile=… for KCP. "
    "Repeat it for failover. [RELAY_URL]",
)
_token_option = click.option("--token", default="", envvar="RELAY_TOKEN", help="Bearer token or API key. [RELAY_TOKEN]")
_proxy_option = click.option(
    "--proxy",
    default="",
    envvar="RELAY_HTTP_PROXY",  # A node would take RELAY_PROXY for its section of that name.
    metavar="URL",
    help="Connect through this HTTP proxy: http://[USER:PASSWORD@]HOST:PORT. [RELAY_HTTP_PROXY]",
)
connection = combine_options(
    _url_option,
    _proxy_option,
    click.option("--prefer", is_flag=True, help="Treat the URLs as transports to one server, best first."),
    click.option(
        "--kcp-key",
        default="",
        envvar="RELAY_KCP_KEY",
        help="Key for kcp://. Safer in the environment, where other users cannot see it. [RELAY_KCP_KEY]",
    ),
    click.option("--user", default="", envvar="RELAY_USER", help="User name. [RELAY_USER]"),
    _token_option,
    click.option("--password", default="", envvar="RELAY_PASSWORD", help="Password of --user. [RELAY_PASSWORD]"),
    click.option("--realm", default="", envvar="RELAY_REALM", help="Realm (tenant). [RELAY_REALM]"),
    click.option("--device", default="", help="Device name to connect with."),
    click.option("--ca", default="", envvar="RELAY_CA", help="PEM file of the CA to trust. [RELAY_CA]"),
    click.option(
        "--key",
        default="",
        envvar="RELAY_KEY",
        help="PEM file with your key for the secure channel; see `relay key make`. [RELAY_KEY]",
    ),
    click.option(
        "--timeout",
        "timeout_s",
        type=FiniteRange(min=0.001),
        default=10.0,
        show_default=True,
        help="Timeout in seconds for connecting and for each response.",
    ),
    _json_option,
)
"""A decorator that adds the connection options to a command."""
body_options = combine_options(
    click.option(
        "--codec",
        type=click.Choice(["text", "json", "raw"]),
        default=None,
        help="Format of VALUE; default: text, or raw if it is not UTF-8.",
    ),
    click.option("--meta", "metadata", multiple=True, metavar="KEY=VALUE", help="Add metadata; may be repeated."),
)
_target_options = combine_options(
    click.option("--to-device", default="", help="Only this device of the user."),
    click.option("--session", default="", help="Only the session with this id."),
)


def _check_device(options: dict[str, Any]) -> None:
    """Refuse a device that the node would ignore, because the message would then reach other devices."""
    if options["to_device"] and not (options["to"] or options["session"]):
        raise click.UsageError("--to-device selects one of a user's devices, so it needs --to USER")


def _run(name: str, options: dict[str, Any]) -> NoReturn:
    from relay.cli.client_run import run

    raise SystemExit(run(name, options))


@click.command()
@click.argument("channel")
@click.argument("value", required=False)
@click.option("--lines", is_flag=True, help="Publish each line of standard input as a message.")
@click.option("--no-echo", is_flag=True, help="Do not send it back to this session.")
@click.option("--no-count", is_flag=True, help="Do not wait for other nodes to count their subscribers.")
@click.option("--retain", is_flag=True, help="Retain it as the channel's last value; an empty one deletes it.")
@click.option(
    "--idempotency-key",
    "--once",
    "once",
    default="",
    metavar="KEY",
    help="Publish only once with this KEY; needs a channel with history.",
)
@click.option("--ttl-ms", type=click.IntRange(min=1), default=None, help="Time to live in milliseconds.")
@body_options
@connection
def publish(**options: Any) -> None:
    """Publish VALUE to CHANNEL, and print how many sessions it reached.

    If VALUE is omitted or "-", it is read from standard input.
    """
    _run("pub", options)


@click.command()
@click.argument("patterns", nargs=-1, metavar="PATTERN...")
@click.option("--count", type=click.IntRange(min=1), default=None, help="Stop after this many messages.")
@click.option(
    "--for",
    "for_s",
    type=FiniteRange(min=0.001),
    default=None,
    help="Stop after this many seconds, and exit with 5 if --count was not reached.",
)
@click.option(
    "--last", type=click.IntRange(min=1), default=None, help="First print the newest N messages of each channel."
)
@click.option(
    "--since", default="", metavar="OFFSET:EPOCH", help="First print what the channel published after this position."
)
@click.option("--retained", is_flag=True, help="First print each channel's last value (retained message).")
@click.option("--presence", is_flag=True, help="Also print who joins and leaves.")
@click.option("--pushes", multiple=True, metavar="PATTERN", help="Also print direct messages with matching names.")
@connection
def subscribe(**options: Any) -> None:
    """Subscribe to channels and print their messages until interrupted.

    Each PATTERN is a channel name or a pattern such as "room.*" or "**".
    """
    if not options["patterns"] and not options["pushes"]:
        raise click.UsageError("give at least one PATTERN")
    if options["since"] and len(options["patterns"]) != 1:
        raise click.UsageError("--since is a position in one channel: give exactly one PATTERN")
    _run("sub", options)


@click.command()
@click.argument("channel")
@click.option("--last", type=click.IntRange(min=1), default=None, help="Only the newest N.")
@click.option("--after", type=click.IntRange(min=0), default=0, help="Only offsets above this.")
@click.option("--before", type=click.IntRange(min=0), default=0, help="Only offsets below this.")
@click.option("--limit", type=click.IntRange(min=1), default=100, show_default=True, help="At most this many.")
@click.option("--backwards", is_flag=True, help="Newest first.")
@connection
def history(**options: Any) -> None:
    """Print the stored history of CHANNEL, with each message's offset, time, user and value."""
    if options["last"] and (options["after"] or options["before"] or options["backwards"]):
        raise click.UsageError("--last cannot be combined with --after, --before or --backwards")
    _run("history", options)


@click.command()
@click.argument("pattern")
@click.option("--limit", type=click.IntRange(min=1), default=1000, show_default=True, help="At most this many.")
@click.option("--after", default="", metavar="CHANNEL", help="Only channels whose names sort after this one.")
@connection
def last(**options: Any) -> None:
    """Print the last value (retained message) of each channel that matches PATTERN, such as "pos.*".

    Each line shows the channel, time, user and value.
    """
    _run("last", options)


@click.command()
@click.argument("name")
@click.argument("value", required=False)
@click.option("--to", default="", metavar="USER", help="Send it to all sessions of this user.")
@click.option("--procedure", default="", help="Send it to a provider of this procedure.")
@click.option("--all", "everybody", is_flag=True, help="Send it to all sessions of the realm.")
@click.option("--no-count", is_flag=True, help="Do not wait for other nodes to count the user's sessions.")
@_target_options
@body_options
@connection
def push(**options: Any) -> None:
    """Send VALUE as a one-way message named NAME to a user, a session, a provider or everyone.

    If VALUE is omitted or "-", it is read from standard input. The exit status is 1 if the message was neither
    delivered nor stored, nor handed on to another node with --no-count.
    """
    targets = [key for key in ("to", "session", "procedure", "everybody") if options[key]]
    if len(targets) != 1:
        raise click.UsageError("give one of --to, --session, --procedure and --all")
    _check_device(options)
    _run("push", options)


@click.command()
@click.argument("name")
@click.argument("value", required=False, default="")
@click.option("--to", default="", metavar="USER", help="Call this user instead of the procedure NAME.")
@click.option("--provider", default="", help="Call this provider (a session).")
@click.option("--stream", is_flag=True, help="Print each streamed reply as it arrives.")
@_target_options
@body_options
@connection
def call(**options: Any) -> None:
    """Call the procedure NAME with VALUE and print the reply.

    If VALUE is "-", it is read from standard input.
    """
    _check_device(options)
    _run("call", options)


@click.command()
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--policy",
    default="single",
    show_default=True,
    type=click.Choice(["single", "round_robin", "random", "least_pending", "weighted", "sticky", "first", "last"]),
    help="How several providers of NAME share the calls.",
)
@click.option("--parallel", type=click.IntRange(min=1), default=8, show_default=True, help="Concurrent commands.")
@click.option("--count", type=click.IntRange(min=1), default=None, help="Stop after this many calls.")
@connection
def serve(**options: Any) -> None:
    """Provide the procedure NAME by running COMMAND for each call.

    The command gets the request body on standard input, and RELAY_PROCEDURE, RELAY_FROM_USER, RELAY_FROM_SESSION and
    RELAY_FROM_METADATA (JSON) in its environment. Its standard output is the reply. If it exits with a non-zero status,
    the caller gets an error containing its standard error.

    If COMMAND is a single argument, the shell runs it. Otherwise, its first word is the program to run and the rest are
    that program's arguments. In that case, put -- before COMMAND.
    """
    _run("serve", options)


@click.command()
@click.argument("channel", required=False, default="")
@click.option("--of", default="", metavar="USER", help="Show whether this user is online, and when they last were.")
@click.option("--count", "count_only", is_flag=True, help="Print only the number.")
@connection
def presence(**options: Any) -> None:
    """List the members of CHANNEL, or show whether a user is online."""
    if bool(options["channel"]) == bool(options["of"]):
        raise click.UsageError("give either CHANNEL or --of")
    _run("presence", options)


@click.command()
@_url_option
@_proxy_option
@_token_option
@click.option(
    "--timeout", "timeout_s", type=FiniteRange(min=0.001), default=5.0, show_default=True, help="Timeout in seconds."
)
@_json_option
def status(urls: tuple[str, ...], proxy: str, token: str, timeout_s: float, as_json: bool) -> None:
    """Show a node's health, readiness and main metrics, and what needs attention in its cluster.

    --url may be the node's HTTP, WebSocket or TCP address. The exit status is 0 if the node is healthy and ready, 1 if
    it is not, and 3 if it cannot be reached. What needs attention, such as a dead node or dead letters, does not change
    the exit status. To see it, or the metrics from another machine, pass an API key as --token.
    """
    from relay.cli.client_status import show_status

    raise SystemExit(show_status(urls[0], timeout_s, as_json, token, proxy))
