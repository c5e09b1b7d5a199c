"""Implements the ``relay queue`` commands on the asyncio client."""

from __future__ import annotations

import asyncio
import json
import sys
from base64 import b64decode
from collections.abc import Awaitable, Callable
from typing import Any, Final

from relay.cli.client_run import EARLIER, Options, _count, _format_event, _parse_body, _value, run_command, run_shell
from relay.cli.exit_codes import FAILED
from relay.cli.output import CannotWrite, Output, show_result
from relay.client.aio import Client
from relay.client.events import Event
from relay.client.queues import Delivery
from relay.errors import RelayError
from relay.wire import kinds
from relay.wire.message import Message


def run(name: str, options: Options) -> int:
    """Run the named command and return its exit status."""
    return run_command(COMMANDS[name], options, endless=name == "consume")


async def _put(client: Client, options: Options) -> int:
    queue, as_json = options["queue"], options["as_json"]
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
            offset, repeated, where = pushed.offset or 0, pushed.repeated, f"the inbox of {options['to']}"
        else:
            stored = await client.enqueue(queue, value, codec=codec, name=options["name"], **extras)
            offset, repeated, where = stored.offset, stored.repeated, queue
        found = {"queue": queue, "offset": offset} | ({"repeated": True} if repeated else {})
        show_result(as_json, found, f"stored in {where} as {offset}{EARLIER if repeated else ''}")

    if not options["lines"]:
        await put(*_value(options))
        return 0
    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.buffer.readline):
        await put(*_parse_body(line.rstrip(b"\r\n"), None if options["codec"] is None else options["codec"]))
    return 0


async def _consume(client: Client, options: Options) -> int:
    count_max, as_json, command = options["count"], options["as_json"], options["command"]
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
        found, line = _describe_delivery(delivery)
        if command:
            status, _ = await run_shell(command, delivery)
            found["status"] = status
            line = f"{line}  " + ("done" if status == 0 else f"failed with status {status}")
            await (delivery.ack() if status == 0 else delivery.nack(reason=f"status {status}"))
        try:
            await output.write(json.dumps(found, ensure_ascii=False) if as_json else line)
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
        print(f"relay: consuming from {options['queue']}", file=sys.stderr)
    error = await finished
    if error is not None:
        raise error
    await consumption.stop()
    return 0


def _describe_delivery(delivery: Delivery) -> tuple[dict[str, Any], str]:
    value, line = _format_event(delivery)
    sender = delivery.sender_user or delivery.sender_session[-8:] or "server"
    found = {
        "queue": delivery.queue,
        "offset": delivery.offset,
        "deliveries": delivery.deliveries,
        "name": delivery.name,
        "user": delivery.sender_user,
        "codec": delivery.codec,
        "value": value,
        "metadata": delivery.metadata,
    }
    redelivery = f" ({_count(delivery.deliveries, 'delivery').replace('ys', 'ies')})" if delivery.deliveries > 1 else ""
    return found, f"{delivery.offset}{redelivery}  {delivery.name}  <{sender}>  {line}"


async def _command(client: Client, options: Options) -> int:
    keys: dict[str, Any] = {key: options[key] for key in ("after", "limit") if key in options}
    if "everything" in options:
        keys["offsets"] = list(options["offsets"])
    reply = await client.queue(options["queue"], options["op"], **keys)
    if "messages" in reply:
        for each in reply["messages"]:
            _show_stored(each, options["as_json"])
        if reply["more"] and not options["as_json"]:
            print(f"there are more: --after {reply['messages'][-1]['offset']}")
        return 0
    show_result(
        options["as_json"], reply, "\n".join(f"{key:10} {_format_value(value)}" for key, value in reply.items())
    )
    return 0 if options["op"] != "requeue" or reply["requeued"] or options["everything"] else FAILED


def _format_value(value: object) -> str:
    return {True: "yes", False: "no"}[value] if isinstance(value, bool) else str(value)


def _show_stored(found: dict[str, Any], as_json: bool) -> None:
    body = b64decode(found.pop("data"))
    value, line = _format_event(Event(Message(kinds.PUSH, found.get("name", ""), body, found.get("codec", kinds.RAW))))
    sender = found.get("from_user", "")
    notes = [f"priority {found['priority']}"] if found["priority"] != 1 else []
    if found["deliveries"]:
        notes.append(f"deliveries {found['deliveries']}")
    if "reason" in found:
        notes.append(found["reason"])
    suffix = f"  [{'; '.join(notes)}]" if notes else ""
    line = f"{found['offset']}  {found.get('name', '')}  <{sender}>  {line}{suffix}"
    show_result(as_json, {**found, "value": value}, line)


_OPS: Final = ("info", "peek", "dead", "pause", "resume", "purge", "requeue", "remove")
COMMANDS: Final[dict[str, Callable[[Client, Options], Awaitable[int]]]] = {
    "put": _put,
    "consume": _consume,
    **dict.fromkeys(_OPS, _command),
}
