"""Generates commands from the admin API's operations, so that ``relay session list`` runs ``session.list``.

Request fields become options. A field with the same name as the command group becomes a positional argument instead,
like ``session`` in ``relay session end ID``. If a field has the same name as one of the connection options, such as
``--user``, its option gets the prefix ``--of-``, as in ``--of-user ann``.

The ``cluster`` group also gets hand-written commands, such as ``init`` and ``backup``.
"""

from __future__ import annotations

from typing import Any, Final

import click
import msgspec.inspect as inspect

from relay.admin.schema.base import Operation
from relay.admin.schema.catalog import OPERATIONS
from relay.admin.schema.traces import FOLLOW
from relay.cli import cluster_backup
from relay.cli.client import connection
from relay.cli.cluster import status, token
from relay.cli.param_types import FiniteRange
from relay.cli.raft import init
from relay.config.loader.schema import bare, description


def group(noun: str, help_text: str) -> click.Group:
    """Build a command group from the operations whose names start with ``noun``."""
    group = click.Group(noun, help=help_text)
    for operation in OPERATIONS.values():
        first, _, verb = operation.name.partition(".")
        if first == noun:
            group.add_command(_command(operation, noun), verb)
    return group


def _command(operation: Operation[Any, Any], noun: str) -> click.Command:
    def command(**options: Any) -> None:
        from relay.cli.admin_run import run

        raise SystemExit(run(operation, {name: options.pop(key) for key, name in names.items()}, options))

    built = click.command(operation.name.rpartition(".")[2], help=operation.about)(connection(command))
    used_names = {each.name for each in built.params}
    names: dict[str, str] = {}
    options: list[click.Parameter] = []
    for field in _fields(operation.request):
        if isinstance(bare(field.type), inspect.DictType):
            continue  # Mappings can be passed only through the HTTP API or a client.
        if field.name == noun:
            key = f"the_{noun}"
            metavar = noun.upper() if field.required else f"[{noun.upper()}]"
            options.append(click.Argument([key], required=field.required, metavar=metavar))
        else:
            key = f"of_{field.name}" if field.name in used_names else field.name
            options.append(_option(key, field))
        names[key] = field.name
    built.params = [*options, *built.params]
    return built


def _fields(struct: type) -> tuple[inspect.Field, ...]:
    found = inspect.type_info(struct)
    assert isinstance(found, inspect.StructType)
    return found.fields


def _option(key: str, field: inspect.Field) -> click.Option:
    """Build the option for a request field. An omitted option is not sent, so the node's default applies."""
    type_info, help_text = bare(field.type), description(field.type)
    several = isinstance(type_info, inspect.VarTupleType)
    if isinstance(type_info, inspect.VarTupleType):
        type_info = bare(type_info.item_type)
        help_text += "; may be repeated"
    name = "--" + key.replace("_", "-")
    help_ = help_text[:1].upper() + help_text[1:] + "."
    if isinstance(type_info, inspect.BoolType):
        return click.Option([name, key], is_flag=True, default=None, help=help_)
    kind: Any = str
    if isinstance(type_info, inspect.IntType):
        kind = click.IntRange(min=type_info.ge, max=type_info.le)
    elif isinstance(type_info, inspect.LiteralType):
        kind = click.Choice([each for each in type_info.values if each])
    elif isinstance(type_info, inspect.FloatType):
        kind = FiniteRange(min=type_info.ge, max=type_info.le)
    if not field.required and field.default:
        help_ += f"  [default: {field.default}]"
    if field.required:  # Click would treat default=None as a default value.
        return click.Option([name, key], type=kind, required=True, multiple=several, help=help_)
    return click.Option([name, key], type=kind, default=None, multiple=several, help=help_)


def admin_group(*nouns: click.Group) -> click.Group:
    """Build the ``relay admin`` group, which has every operation except those that send messages.

    Each argument is an existing command group, such as ``session``, which is reused as a subcommand.
    """
    help_text = "Run any operation of the admin API. To send messages, use `relay publish`, `push` or `call`."
    built = click.Group("admin", help=help_text)
    built.add_command(trace, "trace")
    known = {each.name: each for each in nouns}
    for noun in dict.fromkeys(name.partition(".")[0] for name in OPERATIONS if "." in name):
        built.add_command(known.get(noun) or group(noun, f"Run the {noun}.* operations."))
    return built


trace: Final = _command(FOLLOW, "")
channel: Final = group("channel", "List and inspect channels, and manage their subscribers.")
cluster: Final = group("cluster", "Set up a cluster, and show its nodes and leaders.")
cluster.add_command(cluster_backup.backup)
cluster.add_command(cluster_backup.recover)
cluster.add_command(cluster_backup.restore)
cluster.add_command(cluster_backup.verify)
cluster.add_command(init)
cluster.add_command(status)
cluster.add_command(token)
drain: Final = group("drain", "Move a node's clients to other nodes, or stop draining.")
listener: Final = group("listener", "Start and stop listeners while a node runs.")
logger: Final = group("logger", "Change log levels while a node runs.")
node: Final = group("node", "Show a node's details, log, rejections and configuration.")
procedure: Final = group("procedure", "List the procedures that clients provide.")
proxy: Final = group("proxy", "Manage the reverse proxy's routes and backends.")
session: Final = group("session", "List and end sessions, or request new tokens from them.")
tunnel: Final = group("tunnel", "List tunnels, and open and close them on clients.")
user: Final = group("user", "List online users, or look one up.")
webhook: Final = group("webhook", "List webhooks and retry their pending deliveries.")
admin: Final = admin_group(
    channel, cluster, drain, listener, logger, node, procedure, proxy, session, tunnel, user, webhook
)
