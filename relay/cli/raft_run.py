"""Implements the ``relay raft`` commands by calling the nodes' ``$raft.…`` procedures."""

from __future__ import annotations

import base64
import io
import json
import math
import os
import sys
from collections.abc import Awaitable, Callable
from typing import Any, Final

from relay.cli.client_run import Command, Options, run_command
from relay.cli.exit_codes import FAILED, UNKNOWN, USAGE, exit_status, show_error
from relay.cli.terminal import echo, echo_bytes
from relay.client.aio import Client
from relay.client.coordination.calls import StoreCalls
from relay.client.coordination.key_watch import KeyWatch
from relay.client.coordination.values import StoredPair
from relay.errors import RelayError
from relay.keys.kv.internal_keys import is_internal
from relay.keys.kv.state import RESERVED
from relay.wire.key_groups import DEFAULT_GROUP, procedure_prefix

Reply = dict[str, Any]


def run(name: str, options: Options) -> int:
    """Run the named command and return its exit status."""
    options = {"group": DEFAULT_GROUP, **options, "operates": True}
    if name == "status":
        return _status(options)
    if name in _LEADER_COMMANDS:
        return _run_on_leader(name, options)
    if name == "watch":
        return run_command(_READS[name], {**options, "catches_up": True}, endless=True)
    if name in _READS:
        return run_command(_READS[name], options)
    return run_command(write_command(_WRITES[name]), options)


async def call_raft(client: Client, name: str, group: str = DEFAULT_GROUP, **arguments: Any) -> Reply:
    """Call the procedure ``name`` of a key group with the arguments that are not None, and return the reply."""
    body = {key: value for key, value in arguments.items() if value is not None}
    reply: Reply = (await client.call(f"{procedure_prefix(group)}.{name}", body)).value
    return reply


def write_command(command: Command) -> Command:
    """Wrap a write command so that it exits with the status ``UNKNOWN`` if the write may or may not have happened."""

    async def write(client: Client, options: Options) -> int:
        try:
            return await command(client, options)
        except RelayError as error:
            show_error(error, options["as_json"])
            if error.outcome != "unknown":
                return exit_status(error)
            if not options["as_json"]:
                echo("relay: it may have been done", err=True)
            return UNKNOWN

    return write


def _print_result(options: Options, reply: Reply | list[Reply], line: str) -> None:
    echo(json.dumps(reply, ensure_ascii=False) if options["as_json"] else line, as_json=options["as_json"])


# --- keys ---------------------------------------------------------------------------------------------------------


async def _put(client: Client, options: Options) -> int:
    argument = options["value"]
    value = sys.stdin.buffer.read() if argument in (None, "-") else os.fsencode(argument)
    text = data = None
    try:
        text = value.decode()
    except UnicodeDecodeError:
        data = base64.b64encode(value).decode()

    reply = await call_raft(
        client,
        "put",
        options["group"],
        key=options["name"],
        value=text,
        data=data,
        lease=options["lease"],
        absent=options["absent"] or None,
        revision=options["revision"],
        equals=options["equals"],
    )
    _print_result(options, reply, f"{options['name']} is set at revision {reply['revision']}")
    return 0


async def _load(client: Client, options: Options) -> int:
    from relay.config.loader.parsers import decode_text  # imported lazily because it is slow to load

    text = decode_text(sys.stdin.buffer.read(), "standard input")
    loaded = skipped = 0
    for number, line in enumerate(io.StringIO(text), 1):
        try:
            pair = json.loads(line)
            key = pair["key"]
            value = pair.get("value")
            data = pair.get("data")
        except ValueError, TypeError, KeyError, AttributeError:
            echo(f'relay: line {number} is not in the format of "relay raft get --prefix --json"', err=True)
            return USAGE

        if pair.get("lease") or str(key).startswith(RESERVED) or is_internal(str(key)):
            skipped += 1
            continue
        await call_raft(client, "put", options["group"], key=key, value=value, data=data)
        loaded += 1

    summary = f"set {loaded} keys; skipped {skipped} keys that belong to leases or to relay itself"
    _print_result(options, {"loaded": loaded, "left": skipped}, summary)
    return 0


async def _get(client: Client, options: Options) -> int:
    if not options["prefix"]:
        pair = await call_raft(client, "get", options["group"], key=options["name"], stale=options["stale"])
        if options["as_json"]:
            _print_result(options, pair, "")
        elif options["keys"]:
            echo(pair["key"])
        else:
            echo_bytes(_value_bytes(pair))
        return 0

    start = ""
    while True:
        reply = await call_raft(
            client, "range", options["group"], prefix=options["name"], start=start, stale=options["stale"]
        )
        for pair in reply["pairs"]:
            name = _escape(pair["key"])
            _print_result(options, pair, name if options["keys"] else f"{name}\t{_format_value(pair)}")
        start = reply["next"]
        if not start:
            return 0


async def _delete(client: Client, options: Options) -> int:
    selector = {"prefix": options["name"]} if options["prefix"] else {"key": options["name"]}
    reply = await call_raft(client, "delete", options["group"], revision=options["revision"], **selector)
    _print_result(options, reply, f"{reply['deleted']} deleted at revision {reply['revision']}")
    return 0 if reply["deleted"] else FAILED


async def _watch(client: Client, options: Options) -> int:
    calls = StoreCalls(client._driver, options["group"])
    watch = KeyWatch(calls, options["prefix"], _change_as_json, options["revision"], math.inf)
    async with watch:
        if not options["revision"] and not options["as_json"]:
            echo(f"relay: watching from revision {watch.next_revision}", err=True)
        printed = 0
        async for change in watch:
            _print_result(options, change, _format_change(change))
            printed += 1
            if printed == options["count"]:
                break
    return 0


def _change_as_json(pair: StoredPair) -> Reply:
    """Return a change in the form in which the node has sent it."""
    change: Reply = {"type": pair.type, "key": pair.key, "revision": pair.revision}
    if pair.type == "delete":
        return change

    if pair.value is None:
        change["data"] = base64.b64encode(pair.data).decode()
    else:
        change["value"] = pair.value
    change["version"] = pair.version
    if pair.lease:
        change["lease"] = pair.lease
    return change


def _format_change(change: Reply) -> str:
    name = _escape(change["key"])
    if change["type"] == "delete":
        return f"{change['revision']}\tdelete\t{name}"
    return f"{change['revision']}\tput\t{name}\t{_format_value(change)}"


def _value_bytes(pair: Reply) -> bytes:
    return str(pair["value"]).encode() if "value" in pair else base64.b64decode(pair["data"])


def _format_value(pair: Reply) -> str:
    """Format a value as one line."""
    if "value" not in pair:
        return f"({len(base64.b64decode(pair['data']))} bytes)"
    return _escape(pair["value"])


def _escape(text: str) -> str:
    """Escape ``text`` as in a JSON string, without the enclosing quotes."""
    return json.dumps(text, ensure_ascii=False)[1:-1]


# --- the group ----------------------------------------------------------------------------------------------------


def _status(options: Options) -> int:
    """Query each node on a separate connection."""
    return max(_show_node_status(url, options) for url in options["urls"])


def _show_node_status(url: str, options: Options) -> int:
    reply: Reply = {}

    async def query_node(client: Client, _: Options) -> int:
        reply.update(await call_raft(client, "status", options["group"]))
        return 0 if reply["leader"] else FAILED

    status = run_command(query_node, {**options, "urls": [url]})
    if reply:
        _print_result(options, {"url": url, **reply}, _format_status(url, reply))
    return status


def _format_status(url: str, reply: Reply) -> str:
    """Format one node's Raft status."""
    led_by = f"node {reply['leader']} leads" if reply["leader"] else "no leader"
    lines = [
        f"{url}  node {reply['node']} of {reply['cluster']}: {reply['role']}, {led_by}, term {reply['term']}",
    ]
    if "voters" in reply:  # Nodes that share a Redis have no members, and no log of their own.
        lines += [
            f"  voters {_format_field(reply['voters'])}, learners {_format_field(reply['learners'])}"
            + (f", leaving {_format_field(reply['outgoing'])}" if reply["outgoing"] else ""),
            f"  log {reply['first']} to {reply['last']}, committed {reply['committed']}, applied {reply['applied']}, "
            f"snapshot {reply['snapshot'] or '-'}",
        ]
    lines.append(
        f"  revision {reply['revision']}, history from {reply['compacted'] + 1}: {reply['keys']} keys, "
        f"{reply['bytes']} bytes, {reply['leases']} leases, {reply['sessions']} sessions"
    )
    for member in reply.get("progress", ()):
        role = "learner" if member["learner"] else "voter"
        line = f"  member {member['node']} {role} {_state_name(member['state'])}, has {member['match']}"
        if not member["active"]:
            line += ", silent"
        lines.append(line)
    return "\n".join(lines)


def _state_name(state: str) -> str:
    return state.removeprefix("State").lower()


def _run_on_leader(name: str, options: Options) -> int:
    """Try each node in --url until the leader is found, and run the command there."""
    command = _LEADER_COMMANDS[name]
    urls = options["urls"]
    is_leader = False

    async def run_if_leader(client: Client, node_options: Options) -> int:
        nonlocal is_leader
        is_leader = (await call_raft(client, "status", options["group"]))["leading"]
        # Run it on the last node regardless, because its error names the leader.
        is_last_node = node_options["urls"][0] == urls[-1]
        if is_leader or is_last_node:
            return await command(client, node_options)
        return 0

    status = FAILED
    for url in urls:
        status = run_command(write_command(run_if_leader), {**options, "urls": [url]})
        if is_leader:
            break
    return status


def _membership_command(name: str) -> Callable[[Client, Options], Awaitable[int]]:
    async def change(client: Client, options: Options) -> int:
        reply = await call_raft(client, name, node=options["node"], force=options.get("force"))
        members = reply["members"]
        _print_result(options, reply, "  ".join(f"{key} {_format_field(value)}" for key, value in members.items()))
        return 0

    return change


def _format_field(value: object) -> str:
    if isinstance(value, list):
        return " ".join(map(str, value)) or "-"
    return str(value)


async def _transfer(client: Client, options: Options) -> int:
    reply = await call_raft(client, "transfer", options["group"], node=options["node"])
    _print_result(options, reply, f"node {reply['leader']} leads")
    return 0


async def _snapshot(client: Client, options: Options) -> int:
    reply = await call_raft(client, "snapshot", options["group"])
    _print_result(options, reply, f"snapshot at index {reply['index']}")
    return 0


_READS: Final[dict[str, Command]] = {"get": _get, "watch": _watch}
_WRITES: Final[dict[str, Command]] = {"put": _put, "load": _load, "delete": _delete, "snapshot": _snapshot}
_LEADER_COMMANDS: Final[dict[str, Command]] = {
    "member_add": _membership_command("member_add"),
    "member_promote": _membership_command("member_promote"),
    "member_remove": _membership_command("member_remove"),
    "transfer": _transfer,
}
