"""The entry point of the ``relay`` command, and its table of lazily imported subcommands.

======  =======================================================================
status  meaning
======  =======================================================================
0       success
1       failure, such as an error response or a damaged file
2       invalid command line or configuration
3       cannot connect
4       authentication failed or permission denied
5       timed out
6       the outcome of a cluster write is unknown, so it may have taken effect
130     interrupted (Ctrl-C)
======  =======================================================================

A command returns its exit status (None means 0) or raises ``RelayError``, which is printed as one line on standard
error and mapped to a status by ``relay.cli.exit_codes``.
"""

from __future__ import annotations

import importlib
import importlib.util
import io
import sys
from difflib import get_close_matches
from typing import Final, cast

import click
from click.shell_completion import CompletionItem, get_completion_class

from relay.cli.aliases import alias
from relay.cli.terminal import discard_stdout, echo
from relay.compiled import describe_build
from relay.errors import RelayError

FAILED: Final = 1
INTERRUPTED: Final = 130

COMPLETION_VARIABLE: Final = "_RELAY_COMPLETE"
EPILOG: Final = "`relay --help-all` lists all commands; `relay COMMAND --help` explains one."
EXIT_STATUSES: Final = """\
Exit status: 0 success, 1 failure, 2 invalid usage or configuration, 3 cannot connect, 4 not authorized, 5 timed out,
6 outcome of a write unknown, 130 interrupted."""

OTHER: Final = "Other commands"
SECTIONS: Final = {
    "Set up and run a node": {
        "demo": ("relay.cli._demo.command:demo", "Try a temporary three-node cluster with some traffic."),
        "docs": ("relay.cli.docs:docs", "Print the manual, starting with a whole application."),
        "new": ("relay.cli.new:new", "Start a project with a plugin, a page and tests."),
        "init": ("relay.cli.init:init", "Write a starter configuration with a new secret."),
        "production": ("relay.cli.production.command:production", "Write the files that deploy a project."),
        "run": ("relay.cli.server:run", "Run a node in the foreground."),
        "config": ("relay.cli.config:config", "Check and print configurations."),
        "openapi": ("relay.cli.openapi:openapi", "Describe the plugins' procedures in OpenAPI."),
        "token": ("relay.cli.tokens:token", "Create, check and revoke tokens."),
        "key": ("relay.cli.key:key", "Show and create secure channel keys and API keys."),
    },
    "Send and receive messages": {
        "publish": ("relay.cli.client:publish", "Publish a message to a channel."),
        "subscribe": ("relay.cli.client:subscribe", "Subscribe to channels and print their messages."),
        "history": ("relay.cli.client:history", "Print the stored history of a channel."),
        "last": ("relay.cli.client:last", "Print the last values (retained messages) of channels."),
        "push": ("relay.cli.client:push", "Send a one-way message to a user, session or provider."),
        "call": ("relay.cli.client:call", "Call a procedure and print the reply."),
        "serve": ("relay.cli.client:serve", "Provide a procedure by running a shell command."),
        "presence": ("relay.cli.client:presence", "Show who is in a channel, or whether a user is online."),
        "queue": ("relay.cli.queue:queue", "Enqueue and consume jobs, and manage queues."),
    },
    "Tunnels and files": {
        "expose": ("relay.cli.tunnels:expose", "Make a local service reachable through a node."),
        "forward": ("relay.cli.tunnels:forward", "Forward a local port to another client's service."),
        "send": ("relay.cli.files:send", "Send files to a user."),
        "receive": ("relay.cli.files:receive", "Receive files into a directory."),
        "nat": ("relay.cli.nat:nat", "Detect the NAT type for peer-to-peer connections."),
    },
    "Manage a running node": {
        "status": ("relay.cli.client:status", "Show a node's health and main metrics."),
        "node": ("relay.cli.admin:node", "Show a node's details, log, rejections and configuration."),
        "session": ("relay.cli.admin:session", "List and end sessions, or request new tokens from them."),
        "user": ("relay.cli.admin:user", "List online users, or look one up."),
        "channel": ("relay.cli.admin:channel", "List and inspect channels, and manage their subscribers."),
        "procedure": ("relay.cli.admin:procedure", "List the procedures that clients provide."),
        "application": ("relay.cli.admin:application", "List the plugins and components, and their errors."),
        "room": ("relay.cli.admin:room", "Create, list, call, close and test game rooms."),
        "realm": ("relay.cli.admin:realm", "List the realms (tenants), or delete the data of one."),
        "trace": ("relay.cli.admin:trace", "Follow messages and time each step."),
        "listener": ("relay.cli.admin:listener", "Start and stop listeners while a node runs."),
        "logger": ("relay.cli.admin:logger", "Change log levels while a node runs."),
        "drain": ("relay.cli.admin:drain", "Move a node's clients to other nodes, or stop draining."),
        "proxy": ("relay.cli.admin:proxy", "Manage the reverse proxy's routes and backends."),
        "tunnel": ("relay.cli.admin:tunnel", "List tunnels, and open and close them on clients."),
        "direct": ("relay.cli.admin:direct", "List peer-to-peer conversations and their paths."),
        "turn": ("relay.cli.admin:turn", "List TURN allocations."),
        "webhook": ("relay.cli.admin:webhook", "List webhooks and retry their pending deliveries."),
        "last-values": ("relay.cli.admin:retained", "List and delete last values (retained messages)."),
        "kv": ("relay.cli.admin:kv", "Browse keys, leases and locks, and edit application configuration."),
        "job": ("relay.cli.admin:job", "Show or cancel a tracked job by its handle."),
        "schedule": ("relay.cli.admin:schedule", "List the schedules with their next run."),
        "bridge": ("relay.cli.admin:bridge", "Show the state and backlog of the broker bridges."),
        "problem": ("relay.cli.admin:problem", "List recent problems that have ended."),
        "admin": ("relay.cli.admin:admin", "Run any operation of the admin API."),
    },
    "Clusters and storage": {
        "cluster": ("relay.cli.admin:cluster", "Set up a cluster, and show its nodes and leaders."),
        "raft": ("relay.cli.raft:raft", "Manage Raft membership and the key-value store."),
        "store": ("relay.cli.store:store", "Inspect, back up and repair the store of a node."),
        "wal": ("relay.cli.wal:wal", "Inspect a cluster node's write-ahead log."),
    },
    OTHER: {
        "bench": ("relay.cli.bench:bench", "Measure a node under load."),
    },
}
"""The sections of ``relay --help-all``.

Each section maps a command's name to its ``module:attribute`` and its summary. The summary is repeated here so that the
help can be shown without importing any command.
"""
COMMANDS: Final = {name: row for section in SECTIONS.values() for name, row in section.items()}
EVERYDAY_COMMANDS: Final = (
    "docs",
    "new",
    "run",
    "production",
    "demo",
    "config",
    "token",
    "publish",
    "subscribe",
    "call",
    "queue",
    "status",
)
"""The commands that ``relay --help`` lists, so that it fits on one screen."""
ALIASES: Final = {"start": "run", "pub": "publish", "sub": "subscribe", "retained": "last-values"}
"""Other names for commands. They are accepted, but not listed or completed."""


class LazyGroup(click.Group):
    """A command group that imports the commands in ``COMMANDS`` on demand, and lists them in sections."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return all command names, including aliases."""
        names = self._visible_commands()
        return [*names, *(name for name, target in ALIASES.items() if target in names)]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return a command, or return None if there is none with this name."""
        name = ALIASES.get(cmd_name, cmd_name)
        if name not in COMMANDS or not _is_installed(COMMANDS[name][0]):
            return super().get_command(ctx, cmd_name)
        module, _, attribute = COMMANDS[name][0].partition(":")
        command = cast(click.Command, getattr(importlib.import_module(module), attribute))
        return command if name == cmd_name else alias(command, cmd_name)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command that ``args`` starts with, suggesting similar names if it is unknown."""
        name = args[0]
        if not ctx.resilient_parsing and not name.startswith("-") and self.get_command(ctx, name) is None:
            matches = get_close_matches(name, self.list_commands(ctx))
            similar = " or ".join(dict.fromkeys(repr(ALIASES.get(match, match)) for match in matches))
            ctx.fail(f"No such command {name!r}." + (f" Did you mean {similar}?" if similar else ""))
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the everyday commands, without importing them."""
        names = self._visible_commands()
        with formatter.section("Everyday commands"):
            formatter.write_dl([(name, self._help(name)) for name in EVERYDAY_COMMANDS if name in names])

    def format_all_commands(self, formatter: click.HelpFormatter) -> None:
        """List the commands by section, without importing them."""
        names = self._visible_commands()
        width = max(map(len, names))
        for title, section in SECTIONS.items():
            members = [name for name in names if name in section or (title == OTHER and name in self.commands)]
            if members:
                with formatter.section(title):
                    formatter.write_dl([(name.ljust(width), self._help(name)) for name in members])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete the names of commands and options, without importing the commands."""
        names = [name for name in self._visible_commands() if name.startswith(incomplete)]
        commands = [CompletionItem(name, help=self._help(name)) for name in names]
        return [*commands, *click.Command.shell_complete(self, ctx, incomplete)]

    def _visible_commands(self) -> list[str]:
        """Return the names to show, skipping commands whose module is not installed."""
        installed = [name for name, (target, _) in COMMANDS.items() if _is_installed(target)]
        return installed + sorted(self.commands)

    def _help(self, name: str) -> str:
        return COMMANDS[name][1] if name in COMMANDS else self.commands[name].get_short_help_str(100)


def _is_installed(target: str) -> bool:
    return importlib.util.find_spec(target.partition(":")[0]) is not None


def _print_full_help(ctx: click.Context, _option: click.Parameter, is_given: bool) -> None:
    if not is_given or ctx.resilient_parsing:
        return
    group = cast(LazyGroup, ctx.command)
    formatter = ctx.make_formatter()
    group.format_usage(ctx, formatter)
    group.format_all_commands(formatter)
    echo(formatter.getvalue(), multiline=True)
    echo(click.wrap_text(EXIT_STATUSES, preserve_paragraphs=True), multiline=True)
    ctx.exit()


def _print_version(ctx: click.Context, _: click.Parameter, is_given: bool) -> None:
    if not is_given or ctx.resilient_parsing:
        return
    # Imported lazily: reading the package's metadata would slow down every other command.
    from relay.util.version import installed_version

    echo(f"relay {installed_version()} ({describe_build()})")
    ctx.exit()


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]}, epilog=EPILOG)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_version,
    help="Show the version, and whether it is compiled, and exit.",
)
@click.option(
    "--help-all",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_full_help,
    help="List all commands and exit.",
)
def cli() -> None:
    """Run, use and manage relay, a real-time messaging server."""


@cli.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print a script that completes this command.

    \b
    bash:  eval "$(relay completion bash)"           in ~/.bashrc
    zsh:   eval "$(relay completion zsh)"            in ~/.zshrc
    fish:  relay completion fish | source            in ~/.config/fish/config.fish
    """
    completion_class = get_completion_class(shell)
    assert completion_class is not None  # Click supports all three.
    echo(completion_class(cli, {}, "relay", COMPLETION_VARIABLE).source(), multiline=True)


def run(arguments: list[str]) -> int:
    """Run a command line and return its exit status. An error is printed as one line on standard error."""
    try:
        status = cli.main(arguments, prog_name="relay", standalone_mode=False, complete_var=COMPLETION_VARIABLE)
    except click.exceptions.Abort, KeyboardInterrupt:
        return INTERRUPTED
    except click.ClickException as error:
        text = io.StringIO()
        error.show(text)
        echo(text.getvalue(), err=True, end="", multiline=True)
        return error.exit_code
    except RelayError as error:
        from relay.cli.exit_codes import exit_status  # Lazy: it imports the client.

        return _print_error(str(error), exit_status(error))
    except BrokenPipeError:
        # The reader has closed the pipe.
        discard_stdout()
        return FAILED
    except OSError as error:
        where = f"{error.filename}: " if error.filename else ""
        return _print_error(f"{where}{error.strerror or error}", FAILED)
    return status if isinstance(status, int) else 0


def _print_error(message: str, status: int) -> int:
    echo(f"relay: {' '.join(message.split())}", err=True)
    return status


def main() -> None:
    """Run the ``relay`` console script."""
    if sys.platform == "win32":
        from relay.util import platforms  # Imported lazily: it loads asyncio, and --help should stay fast.

        platforms.use_utf8_streams()
    arguments = sys.argv[1:]
    status = run(arguments)
    if arguments[:2] == ["config", "check"]:
        from relay.cli.bounded_exit import exit_in_time

        exit_in_time(status)
    sys.exit(status)
