"""Generates commands from the admin API's operations, so that ``relay session list`` runs ``session.list``.

Request fields become options. A field with the same name as the command group becomes a positional argument instead,
like ``session`` in ``relay session end ID``. If a field has the same name as one of the connection options, such as
``--user``, its option gets the prefix ``--of-``, as in ``--of-user ann``.

The ``cluster`` group also gets hand-written commands, such as ``init`` and ``backup``.
"""

from __future__ import annotations

import re
from functools import partial
from typing import Any, Final

import click
import msgspec
import msgspec.inspect as inspect
from click.core import ParameterSource

from relay.admin.schema.base import Operation
from relay.admin.schema.catalog import OPERATIONS
from relay.admin.schema.traces import FOLLOW
from relay.cli import cluster_backup
from relay.cli.client import connection
from relay.cli.cluster import status, token
from relay.cli.confirmation import require_confirmation
from relay.cli.param_types import FiniteRange, json_object, yaml_or_file
from relay.cli.profile import profile
from relay.cli.raft import REMOVAL_WARNING, init
from relay.config.loader.schema import description, strip_metadata
from relay.wire.names import EVERY_REALM

DESTRUCTIVE_OPERATIONS: Final = frozenset(
    (
        "channel.purge",
        "channel.remove",
        "cluster.remove",
        "queue.cancel",
        "queue.purge",
        "queue.forget",
        "queue.remove",
        "retained.delete",
        "room.close",
        "room.reload",
        "session.end",
        "token.revoke",
    )
)
WARNINGS: Final = {"cluster.remove": REMOVAL_WARNING}
"""What to say before a destructive operation, where its description would not name the target."""
YAML_FIELDS: Final = frozenset(("settings", "table"))
"""The request fields that hold a part of the configuration. Their options also accept the name of a file."""
ARGUMENT_LABELS: Final = {"token.revoke": "JTI"}
GROUP_NAMES: Final = {"retained": "last-values"}
GROUP_HELP: Final = {
    "job": "Show or cancel a tracked job by its handle.",
    "kv": "Inspect keys, leases and elections, and save documents.",
    "queue": "Inspect, pause and purge queues, and manage their jobs.",
    "token": "Issue, check and revoke tokens.",
}
"""The help of the groups that exist only in ``relay admin``."""
COMMAND_NAMES: Final = {
    "node.refusals": "rejections",
    "queue.forget": "purge-results",
    "queue.workers": "consumers",
}
"""The groups and commands that use the manual's term instead of the operation's name."""


def command_path(operation_name: str) -> str:
    """Return the words after ``relay`` that run an operation, such as ``session list``."""
    noun, _, verb = operation_name.partition(".")
    return f"{GROUP_NAMES.get(noun, noun)} {COMMAND_NAMES.get(operation_name, verb)}".rstrip()


def group(noun: str, help_text: str) -> click.Group:
    """Build a command group from the operations whose names start with ``noun``."""
    group = click.Group(GROUP_NAMES.get(noun, noun), help=help_text)
    for operation in OPERATIONS.values():
        first, _, verb = operation.name.partition(".")
        if first != noun:
            continue
        group.add_command(_build_command(operation, noun), COMMAND_NAMES.get(operation.name, verb))
    return group


def _build_command(operation: Operation[Any, Any], noun: str) -> click.Command:
    def command(**options: Any) -> None:
        from relay.cli.admin_run import run

        _reject_user_meant_as_filter(options)
        request = {name: options.pop(key) for key, name in field_names.items()}
        raise SystemExit(run(operation, request, options))

    name = COMMAND_NAMES.get(operation.name, operation.name.rpartition(".")[2])
    help_text = _refer_to_commands(operation.about)
    click_command = click.command(name, help=help_text)(connection(command))
    used_names = {parameter.name for parameter in click_command.params}
    field_names: dict[str, str] = {}
    options: list[click.Parameter] = []
    for field in _request_fields(operation.request):
        if field.name == noun:
            key = f"the_{noun}"
            label = ARGUMENT_LABELS.get(operation.name, noun.upper())
            metavar = label if field.required else f"[{label}]"
            options.append(click.Argument([key], required=field.required, metavar=metavar))
        else:
            key = f"of_{field.name}" if field.name in used_names else field.name
            options.append(_build_option(key, field))
        field_names[key] = field.name

    if operation.name == "node.restart":
        wait_help = (
            "Wait this many seconds for the node to run again with its plugins started, and fail if it does not."
        )
        wait_type = FiniteRange(min=0, min_open=True)
        options.append(click.Option(["--wait", "restart_wait_s"], type=wait_type, metavar="SECONDS", help=wait_help))

    click_command.params = [*options, *click_command.params]
    if operation.name in DESTRUCTIVE_OPERATIONS:
        describe_scope = partial(_describe_realm, operation) if operation.names_realm else None
        require_confirmation(click_command, WARNINGS.get(operation.name, ""), describe_scope=describe_scope)
    return click_command


def _describe_realm(operation: Operation[Any, Any], options: dict[str, Any]) -> str:
    """Say where a command will act, as far as that is known before it has connected."""
    if options["realm"] == EVERY_REALM:
        return "It acts in all realms."
    if options["realm"]:
        return f"It acts in the realm {options['realm']}."
    otherwise = "in all realms" if operation.spans_realms else "in the realm default"
    return f"Without --realm, it acts {otherwise}, unless your credential is for one realm."


def _refer_to_commands(text: str) -> str:
    """Replace the API's names for operations, such as ``cluster.show``, with their commands."""

    def replace(match: re.Match[str]) -> str:
        if match[1] not in OPERATIONS:
            return match[0]
        return f"`relay {command_path(match[1])}`"

    return re.sub(r"`(\w+\.\w+)`", replace, text)


def _reject_user_meant_as_filter(options: dict[str, Any]) -> None:
    """Raise ``UsageError`` for ``--user`` with a token, since the operation would otherwise apply to every user."""
    is_user_typed = click.get_current_context().get_parameter_source("user") is ParameterSource.COMMANDLINE
    is_filter_unused = "of_user" in options and not options["of_user"]
    if is_user_typed and is_filter_unused and options["token"]:
        raise click.UsageError(
            "--user is the name to log in with, which the token already decides; to select a user, use --of-user"
        )


def _request_fields(struct: type) -> tuple[inspect.Field, ...]:
    type_info = inspect.type_info(struct)
    assert isinstance(type_info, inspect.StructType)
    return tuple(field for field in type_info.fields if field.name != "realm")  # ``--realm`` sets it.


def _build_option(key: str, field: inspect.Field) -> click.Option:
    """Build the option for a request field. An omitted option is not sent, so the node's default applies."""
    type_info = strip_metadata(field.type)
    help_text = _refer_to_commands(description(field.type))
    is_repeatable = isinstance(type_info, inspect.VarTupleType)
    if isinstance(type_info, inspect.VarTupleType):
        type_info = strip_metadata(type_info.item_type)
        help_text += "; may be repeated"

    name = "--" + key.replace("_", "-")
    option_help = help_text[:1].upper() + help_text[1:] + "."
    if isinstance(type_info, inspect.BoolType):
        if field.default is True:
            return click.Option([f"{name}/--no-{name[2:]}", key], default=None, help=f"{option_help}  [default: yes]")
        return click.Option([name, key], is_flag=True, default=None, help=option_help)

    param_type: Any = str
    if field.name in YAML_FIELDS:
        param_type = yaml_or_file
    elif isinstance(type_info, inspect.IntType):
        param_type = click.IntRange(min=type_info.ge, max=type_info.le)
    elif isinstance(type_info, inspect.LiteralType):
        param_type = click.Choice([value for value in type_info.values if value])
    elif isinstance(type_info, inspect.FloatType):
        param_type = FiniteRange(min=type_info.ge, max=type_info.le)
    elif isinstance(type_info, inspect.DictType):
        param_type = json_object

    if field.default is not msgspec.NODEFAULT and field.default:
        option_help += f"  [default: {field.default}]"
    if field.required:  # Click would treat default=None as a default value.
        return click.Option([name, key], type=param_type, required=True, multiple=is_repeatable, help=option_help)
    return click.Option([name, key], type=param_type, default=None, multiple=is_repeatable, help=option_help)


def admin_group(*nouns: click.Group) -> click.Group:
    """Build the ``relay admin`` group, which has every operation except those that send messages.

    Each argument is an existing command group, such as ``session``, which is reused as a subcommand.
    """
    help_text = "Run any operation of the admin API. To send messages, use `relay publish`, `push` or `call`."
    admin_commands = click.Group("admin", help=help_text)
    admin_commands.add_command(trace, "trace")
    groups_by_name = {existing.name: existing for existing in nouns}
    for noun in dict.fromkeys(name.partition(".")[0] for name in OPERATIONS if "." in name):
        name = GROUP_NAMES.get(noun, noun)
        commands = groups_by_name.get(name) or group(noun, GROUP_HELP.get(noun, f"Run the {noun}.* operations."))
        admin_commands.add_command(commands)
    return admin_commands


trace: Final = _build_command(FOLLOW, "")
application: Final = group("application", "List the plugins and components, and their errors.")
bridge: Final = group("bridge", "Show the state and backlog of the broker bridges.")
channel: Final = group("channel", "List and inspect channels, and manage their subscribers.")
cluster: Final = group("cluster", "Set up a cluster, and show its nodes and leaders.")
cluster.add_command(cluster_backup.backup)
cluster.add_command(cluster_backup.recover)
cluster.add_command(cluster_backup.restore)
cluster.add_command(cluster_backup.verify)
cluster.add_command(init)
cluster.add_command(status)
cluster.add_command(token)
direct: Final = group("direct", "List peer-to-peer conversations and their paths.")
drain: Final = group("drain", "Move a node's clients to other nodes, or stop draining.")
listener: Final = group("listener", "Start and stop listeners while a node runs.")
kv: Final = group("kv", "Browse keys, leases and locks, and edit application configuration.")
logger: Final = group("logger", "Change log levels while a node runs.")
node: Final = group("node", "Show a node's details, log, rejections and configuration.")
node.add_command(profile)  # It replaces the generated command, which would print the compressed data.
problem: Final = group("problem", "List recent problems that have ended.")
procedure: Final = group("procedure", "List the procedures that clients provide.")
proxy: Final = group("proxy", "Manage the reverse proxy's routes and backends.")
realm: Final = group("realm", "List the realms (tenants), or delete the data of one.")
retained: Final = group("retained", "List and delete last values (retained messages).")
room: Final = group("room", "Create, list, call, close and test game rooms.")
job: Final = group("job", "Show or cancel a tracked job by its handle.")
schedule: Final = group("schedule", "List the schedules with their next run.")
session: Final = group("session", "List and end sessions, or request new tokens from them.")
tunnel: Final = group("tunnel", "List tunnels, and open and close them on clients.")
turn: Final = group("turn", "List TURN allocations.")
user: Final = group("user", "List online users, or look one up.")
webhook: Final = group("webhook", "List webhooks and retry their pending deliveries.")
admin: Final = admin_group(
    application,
    bridge,
    channel,
    cluster,
    direct,
    drain,
    listener,
    logger,
    node,
    problem,
    procedure,
    proxy,
    realm,
    retained,
    room,
    schedule,
    session,
    tunnel,
    turn,
    user,
    webhook,
)
