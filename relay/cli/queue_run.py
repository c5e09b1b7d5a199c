"""Implements the ``relay queue`` commands on the asyncio client."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from base64 import b64decode
from collections.abc import Awaitable, Callable
from typing import Any, Final

from relay.cli.client_run import (
    DUPLICATE_NOTE,
    Options,
    format_event,
    parse_body,
    read_value,
    run_command,
    run_shell,
    sender_name,
)
from relay.cli.exit_codes import FAILED
from relay.cli.output import CannotWrite, Output, show_result
from relay.cli.queue_purge import purge_matching
from relay.cli.terminal import echo
from relay.client.aio import Client
from relay.client.events import Event
from relay.client.queues import Delivery
from relay.errors import RelayError
from relay.wire import kinds
from relay.wire.message import Message

DELAYED_SEARCH_MAX: Final = 1000
"""How many messages ``relay queue info`` reads to count the delayed ones. The node may return fewer."""


def run(name: str, options: Options) -> int:
    """Run the named command and return its exit status."""
    return run_command(COMMANDS[name], options, endless=name == "consume", has_children=name == "consume")


async def _enqueue(client: Client, options: Options) -> int:
    queue = options["queue"]
    extras: dict[str, Any] = {
        "metadata": options["metadata"],
        "ttl_ms": options["ttl_ms"],
        "priority": options["priority"],
        "ordering_key": options["ordering_key"] or None,
        "idempotency_key": options["idempotency_key"] or None,
        "delay_s": options["delay_s"] or None,
    }

    async def put(value: Any, codec: str | None) -> None:
        if options["to"]:
            level = 2 if options["idempotency_key"] else 1
            pushed = await client.push(queue, value, codec=codec, user=options["to"], level=level, **extras)
            offset = pushed.offset or 0
            is_duplicate = pushed.repeated
            destination = f"the inbox of {options['to']}"
        else:
            stored = await client.enqueue(queue, value, codec=codec, name=options["name"], **extras)
            offset = stored.offset
            is_duplicate = stored.repeated
            destination = queue

        fields = {"queue": queue, "offset": offset}
        line = f"stored in {destination} as {offset}"
        if is_duplicate:
            fields["repeated"] = True
            line += DUPLICATE_NOTE
        show_result(options["as_json"], fields, line)

    if not options["lines"]:
        await put(*read_value(options))
        return 0

    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.buffer.readline):
        await put(*parse_body(line.rstrip(b"\r\n"), options["codec"]))
    return 0


async def _consume(client: Client, options: Options) -> int:
    count_max = options["count"]
    as_json = options["as_json"]
    command = options["command"]
    finished: asyncio.Future[RelayError | None] = asyncio.get_running_loop().create_future()
    output = Output()
    started = done = 0

    def end(error: RelayError | None) -> None:
        if not finished.done():
            finished.set_result(error)

    async def handle(delivery: Delivery) -> None:
        nonlocal started, done
        if finished.done() or (count_max is not None and started >= count_max):
            await delivery.release()
            return

        started += 1
        fields, line = _describe_delivery(delivery)
        if command:
            status, _ = await run_shell(command, delivery)
            fields["status"] = status
            if status == 0:
                line += "  done"
                await delivery.ack()
            else:
                line += f"  failed with status {status}"
                await delivery.nack(reason=f"status {status}")

        try:
            await output.write(json.dumps(fields, ensure_ascii=False) if as_json else line, as_json)
        except (BrokenPipeError, CannotWrite) as error:
            if not delivery.settled:
                await delivery.release()
            if not finished.done():
                finished.set_exception(error)
            return

        if not delivery.settled:
            await delivery.ack()
        done += 1
        if done == count_max:
            end(None)

    credits = options["credits"] if count_max is None else min(options["credits"], count_max)
    consumption = client.consume(
        options["queue"], handle, credits=credits, lease_s=options["lease_s"], ack="explicit", on_end=end
    )
    await consumption
    if not as_json:
        echo(f"relay: consuming from {options['queue']}", err=True)

    try:
        error = await finished
    except asyncio.CancelledError:
        client._driver.running_jobs.releases_at_close = True  # A signal is stopping the command.
        raise
    if error is not None:
        raise error
    await consumption.stop()
    return 0


def _describe_delivery(delivery: Delivery) -> tuple[dict[str, Any], str]:
    value, line = format_event(delivery)
    sender = sender_name(delivery)
    fields = {
        "queue": delivery.queue,
        "offset": delivery.offset,
        "deliveries": delivery.deliveries,
        "name": delivery.name,
        "user": delivery.sender_user,
        "codec": delivery.codec,
        "value": value,
        "metadata": delivery.metadata,
    }
    redelivery = f" ({delivery.deliveries} deliveries)" if delivery.deliveries > 1 else ""
    return fields, f"{delivery.offset}{redelivery}  {delivery.name}  <{sender}>  {line}"


async def _run_operation(client: Client, options: Options) -> int:
    arguments: dict[str, Any] = {key: options[key] for key in ("after", "limit") if key in options}
    if "everything" in options:
        arguments["offsets"] = list(options["offsets"])
    reply = await client.queue(options["queue"], options["op"], **arguments)

    if "messages" in reply:
        for message in reply["messages"]:
            _show_stored(message, options["as_json"])
        if reply["more"] and not options["as_json"]:
            echo(f"there are more: --after {reply['messages'][-1]['offset']}")
        return 0

    lines = [f"{key:10} {_format_value(value)}" for key, value in reply.items()]
    if options["op"] == "info" and reply["waiting"] and not options["as_json"]:
        lines.append(f"{'delayed':10} {await _describe_delayed(client, options['queue'])}")
    show_result(options["as_json"], reply, "\n".join(lines), multiline=True)
    if reply.get("held_by") == "results" and not options["as_json"]:
        echo(
            "relay: no job starts, because the results of tracked jobs have no room; "
            "run `relay admin queue purge-results`, or raise the limit that the node's log names",
            err=True,
        )
    if options["op"] == "info" and not any(reply.values()) and not options["as_json"]:
        # This is not an error, because a node keeps no record of a queue that has been emptied.
        echo(
            f"relay: {options['queue']} is empty and unused, or the name is misspelled; "
            "`relay queue list` shows the queues in use",
            err=True,
        )
    if options["op"] == "requeue" and not reply["requeued"] and not options["everything"]:
        return FAILED
    return 0


async def _describe_delayed(client: Client, queue: str) -> str:
    """Say how many messages are not yet due for a first delivery. Nodes keep no such count, so this reads a page."""
    try:
        page = await client.queue(queue, "peek", limit=DELAYED_SEARCH_MAX)
    except RelayError as error:
        return f"unknown: {error}"

    messages = page["messages"]
    count = sum(_due_in_s(message) > 0 and not message["deliveries"] for message in messages)
    if page["more"]:
        return f"{count} of the first {len(messages)} waiting"
    return f"{count} of the {len(messages)} waiting"


def _due_in_s(stored: dict[str, Any]) -> int:
    """Return the seconds until a stored message is due, or 0 if it is due already."""
    due_ms: int = stored.get("deliver_at", 0)
    return max(0, round(due_ms / 1000 - time.time()))


def _format_value(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return str(value)


def _show_stored(stored: dict[str, Any], as_json: bool) -> None:
    body = b64decode(stored.pop("data"))
    message = Message(kinds.PUSH, stored.get("name", ""), body, stored.get("codec", kinds.RAW))
    value, line = format_event(Event(message))
    sender = stored.get("from_user", "")

    notes = [f"priority {stored['priority']}"] if stored["priority"] != 1 else []
    if stored["deliveries"]:
        notes.append(f"deliveries {stored['deliveries']}")
    due_in_s = _due_in_s(stored)
    if "reason" in stored:
        notes.append(stored["reason"])
    elif due_in_s:
        notes.append(f"due in {due_in_s} s")
    if "last_error" in stored:
        notes.append(f"last error: {stored['last_error']}")
    suffix = f"  [{'; '.join(notes)}]" if notes else ""

    line = f"{stored['offset']}  {stored.get('name', '')}  <{sender}>  {line}{suffix}"
    show_result(as_json, {**stored, "value": value}, line)


_OPERATIONS: Final = ("info", "peek", "dead", "pause", "resume", "purge", "requeue", "remove")
COMMANDS: Final[dict[str, Callable[[Client, Options], Awaitable[int]]]] = {
    "put": _enqueue,
    "consume": _consume,
    "purge_matching": purge_matching,
    **dict.fromkeys(_OPERATIONS, _run_operation),
}
