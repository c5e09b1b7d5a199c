"""Declares the ``relay queue`` commands. Their implementation is in ``queue_run``."""

from __future__ import annotations

from typing import Any, Final, NoReturn

import click

from relay.cli.admin import group
from relay.cli.aliases import alias
from relay.cli.client import body_options, combine_options, connection
from relay.cli.confirmation import require_confirmation
from relay.cli.param_types import FiniteRange

YEAR_S: Final = 366 * 86_400
"""The longest duration that relay accepts."""

_offset_options = combine_options(
    click.option(
        "--offset",
        "offsets",
        multiple=True,
        type=click.IntRange(min=1),
        help="Only the job with this offset; may be repeated.",
    ),
    click.option("--all", "everything", is_flag=True, help="All dead letters."),
)
_paging_options = combine_options(
    click.option("--after", type=click.IntRange(min=0), default=0, help="Only jobs with higher offsets."),
    click.option("--limit", type=click.IntRange(min=1), default=20, show_default=True, help="At most this many."),
)


def _run(name: str, options: dict[str, Any]) -> NoReturn:
    from relay.cli.queue_run import run

    raise SystemExit(run(name, options))


@click.group()
def queue() -> None:
    """Enqueue and consume jobs, and manage queues and their dead letters.

    A queue keeps each job until a consumer acknowledges it. The name "$inbox" refers to your user's own queue.

    To find, run or cancel single jobs, use `relay admin queue`.
    """


@queue.command()
@click.argument("queue")
@click.argument("value", required=False)
@click.option("--name", default="", help="Name of the job for the consumer; default: the queue's name.")
@click.option(
    "--to", default="", metavar="USER", help="Store it in this user's inbox; QUEUE is then the message's name."
)
@click.option("--lines", is_flag=True, help="Enqueue each line of standard input as a job.")
@click.option("--ttl-ms", type=click.IntRange(min=1), default=None, help="Time to live in milliseconds.")
@click.option("--in", "delay_s", type=FiniteRange(0, YEAR_S), default=0.0, help="Deliver it after this many seconds.")
@click.option(
    "--priority", type=click.IntRange(0, 2), default=None, help="Priority: 0 is delivered first, 2 last; default: 1."
)
@click.option("--order", "ordering_key", default="", help="Ordering key: jobs that share it are delivered in order.")
@click.option("--idempotency-key", "--once", default="", metavar="KEY", help="Store it only once with this KEY.")
@body_options
@connection
def enqueue(**options: Any) -> None:
    """Add VALUE to QUEUE, and wait until the node has stored it.

    If VALUE is omitted or "-", it is read from standard input.
    """
    if options["to"] and options["name"]:
        raise click.UsageError("--name does not work with --to, where QUEUE is the message's name")
    _run("put", options)


@queue.command()
@click.argument("queue")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option("--count", type=click.IntRange(min=1), default=None, help="Stop after this many jobs.")
@click.option("--credits", type=click.IntRange(min=1), default=8, show_default=True, help="Prefetch count.")
@click.option(
    "--ack-timeout",
    "--lease",
    "lease_s",
    type=FiniteRange(0.001, YEAR_S),
    default=None,
    help="Seconds after which an unacknowledged job is redelivered; default: the queue's.",
)
@connection
def consume(**options: Any) -> None:
    """Print and acknowledge the jobs of QUEUE, or run COMMAND for each.

    The command gets the body on standard input, and the same environment variables as with "relay serve". If it exits
    with status 0, the job is acknowledged. Otherwise, the job is returned to the queue for redelivery.

    A pipe cannot report success, so use COMMAND for jobs that must not be lost. Without it, a job is acknowledged once
    its line is written, or, for a pipe on Linux, read.
    """
    _run("consume", options)


@queue.command()
@click.argument("queue", required=False)
@click.option("--pattern", default="", help="All queues that match, such as 'mail.*' or '$inbox.**', instead of QUEUE.")
@click.option("--search", default="", help="With --pattern: only names that contain this; case does not matter.")
@click.option("--execute", is_flag=True, help="With --pattern: purge the queues, instead of only listing them.")
@connection
def purge(**options: Any) -> None:
    """Remove all jobs, including unacknowledged ones. Dead letters are kept.

    With --pattern, this is a dry run unless you add --execute. A pattern needs an operator's rights.
    """
    if (options["queue"] is not None) == bool(options["pattern"]):
        raise click.UsageError("give either QUEUE or --pattern")
    if options["pattern"]:
        _run("purge_matching", options)
    if options["search"] or options["execute"]:
        raise click.UsageError("--search and --execute need --pattern")
    _run("purge", {**options, "op": "purge"})


def _add_simple_command(op: str, help_text: str, *decorators: Any, name: str = "") -> None:
    """Add a command for the queue operation ``op``, named after it unless ``name`` is given."""

    def command(**options: Any) -> None:
        if "everything" in options and bool(options["offsets"]) == options["everything"]:
            raise click.UsageError("give either --offset or --all")
        _run(op, {**options, "op": op})

    command.__doc__ = help_text
    for decorator in (connection, *decorators, click.argument("queue")):
        command = decorator(command)
    queue.command(name or op)(command)


_add_simple_command(
    "info", "Count the waiting jobs, unacknowledged ones and dead letters, and show whether QUEUE is paused."
)
_add_simple_command("peek", "Show waiting jobs without consuming them.", _paging_options)
_add_simple_command(
    "dead", "Show the dead letters, each with the reason it failed.", _paging_options, name="dead-letters"
)
_add_simple_command("pause", "Stop delivering from QUEUE.")
_add_simple_command("resume", "Resume delivering from QUEUE.")
_add_simple_command("requeue", "Move dead letters back into QUEUE.", _offset_options)
_add_simple_command("remove", "Remove dead letters.", _offset_options)
require_confirmation(purge, is_dry_run=lambda options: options["queue"] is None and not options["execute"])
require_confirmation(queue.commands["remove"])
queue.add_command(group("queue", help_text="").commands["list"])
queue.add_command(alias(queue.commands["dead-letters"], "dead"))
