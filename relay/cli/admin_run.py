"""Runs the commands of ``relay.cli.admin`` by calling ``$admin.NAME`` and printing the reply."""

from __future__ import annotations

import json
import sys
from datetime import UTC, datetime
from typing import Any, Final

from relay.admin.schema.base import Operation
from relay.admin.schema.catalog import PREFIX
from relay.cli.client_run import Command, Options, run_command
from relay.client.aio import Client
from relay.errors import DeadlineExceeded

TIME: Final = "_at_ms"
"""The suffix of timestamp fields."""

NOTHING: Final = {"live": "nothing changes at once", "restart": "nothing needs a restart"}
"""The text to print for an empty list, by field name. For these fields, the default "no NAME" would be unclear."""

FOLLOW_S: Final = 3600.0
"""The timeout after which a streaming operation is restarted. The node may have a shorter limit."""

Row = dict[str, Any]


def run(operation: Operation[Any, Any], request: Row, options: Options) -> int:
    """Run one operation and return the exit status."""

    async def command(client: Client, options: Options) -> int:
        arguments = {name: value for name, value in request.items() if value is not None}
        reply: Row = (await client.call(f"{PREFIX}.{operation.name}", arguments)).value
        if options["as_json"]:
            print(json.dumps(reply, ensure_ascii=False))
        else:
            _print(reply)
        return 0

    options = {**options, "operates": True}
    return run_command(_streaming(operation, request) if operation.follows else command, options, operation.follows)


def _streaming(operation: Operation[Any, Any], request: Row) -> Command:
    """Return a command that prints each reply of a streaming operation until it is interrupted."""
    arguments = {name: value for name, value in request.items() if value is not None}

    async def command(client: Client, options: Options) -> int:
        while True:
            try:
                async with client.call_stream(f"{PREFIX}.{operation.name}", arguments, timeout_s=FOLLOW_S) as replies:
                    async for reply in replies:
                        if reply.body:
                            row = reply.value
                            if options["as_json"]:
                                print(json.dumps(row, ensure_ascii=False), flush=True)
                            else:
                                print(format_trace(row) if "steps" in row else summary(row), flush=True)
                return 0
            except DeadlineExceeded:
                continue

    return command


def format_trace(row: Row) -> str:
    """Format a message trace (``relay.admin.schema.traces``) as one line."""
    at = datetime.fromtimestamp(row["at_ms"] / 1000, UTC).strftime("%H:%M:%S.%f")[:-3]
    sender = _text("user", row.get("user", "")) or row.get("session", "") or "the node"
    steps: list[str] = []
    for each in row["steps"]:
        count, detail = each.get("count", 0), _text("about", each.get("about", ""))
        duration = f"in {each['took_us']} µs" if steps else ""
        columns = (each["step"], str(count) if count else "", f"({detail})" if detail else "", duration)
        steps.append(" ".join(filter(None, columns)))
    return f"{at}  {row['kind']} {_text('name', row['name'])} from {sender}, {row.get('size', 0)} B: {', '.join(steps)}"


def summary(row: Row) -> str:
    """Format a reply that contains no lists as one line."""
    return "  ".join(f"{_heading(name)} {text}" for name, value in row.items() if (text := _text(name, value)))


def _print(reply: Row) -> None:
    """Print lists as tables and other values with their names. Nodes that did not respond are reported on stderr."""
    missing = reply.pop("missing", ())
    answered = reply.pop("answered", 1)
    if missing:
        reasons = "; ".join(f"node {each['node']}: {each['why']}" for each in missing)
        print(f"relay: {answered} of {answered + len(missing)} nodes answered; {reasons}", file=sys.stderr)
    for name, value in reply.items():
        if isinstance(value, list):
            if value and not isinstance(value[0], dict):
                print(f"{_heading(name)}  {', '.join(_text(name, each) for each in value)}")
                continue
            for line in table(value):
                print(line)
            if not value:
                print(NOTHING.get(name, f"no {name}"))
        elif isinstance(value, dict):
            _print(value)
        elif name == "next":
            if value:
                print(f"relay: more with --after {value}", file=sys.stderr)
        elif text := _text(name, value) or ("0" if value == 0 and _heading(name) == name else ""):
            print(f"{_heading(name)}  {text}")


def table(rows: list[Row]) -> list[str]:
    """Format ``rows`` as aligned columns with headings, omitting empty columns."""
    if not rows:
        return []
    columns = dict.fromkeys(name for row in rows for name in row)
    texts = [{name: _text(name, value) for name, value in row.items()} for row in rows]
    names = [name for name in columns if any(row.get(name) for row in texts)]
    cells = [[_heading(name) for name in names], *([row.get(name, "") for name in names] for row in texts)]
    widths = [max(len(line[column]) for line in cells) for column in range(len(names))]
    return ["  ".join(map(str.ljust, line, widths)).rstrip() for line in cells]


def _heading(name: str) -> str:
    return "at" if name == TIME[1:] else name.removesuffix(TIME).replace("_", " ")


def _text(name: str, value: Any) -> str:
    """Format a value for display, or return "" if it is empty. Control characters are escaped."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if name.endswith(TIME) or name == TIME[1:]:
        return datetime.fromtimestamp(value / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ") if value else ""
    if isinstance(value, list):
        return ", ".join(_text("", each) for each in value)
    if isinstance(value, str):
        return value if value.isprintable() else json.dumps(value, ensure_ascii=True)
    return str(value) if value else ""
