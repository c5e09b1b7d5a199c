"""Runs the commands of ``relay.cli.admin`` by calling ``$admin.NAME`` and printing the reply."""

from __future__ import annotations

import json
import shlex
import shutil
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from relay.admin.schema.base import NAME_PATTERN, PATTERN_PATTERN, Operation, Request
from relay.admin.schema.catalog import PREFIX
from relay.admin.schema.sessions import SessionsChanged
from relay.cli.client_run import Command, Options, run_command
from relay.cli.exit_codes import FAILED
from relay.cli.node_names import add_node_names
from relay.cli.restart_run import waiting_for_restart
from relay.cli.terminal import echo, echo_json, is_terminal
from relay.client.aio import Client
from relay.errors import BadBody, DeadlineExceeded
from relay.util.escaping import escape
from relay.wire.hosts import bracket_host
from relay.wire.names import EVERY_REALM

TIMESTAMP_SUFFIX: Final = "_at_ms"
"""The suffix of timestamp fields."""
OTHER_TIMESTAMPS: Final = frozenset(("at_ms", "due_ms", "expires_ms", "since", "time"))
JSON_FIELDS: Final = frozenset(("body", "info", "progress", "result"))
"""The fields that hold any JSON value of the application's."""

HEADINGS: Final = {
    "about": "description",
    "at_ms": "at",
    "begun": "bootstrapped",
    "cure": "remedy",
    "detached": "disconnected",
    "due_ms": "due",
    "error_at_ms": "failed",
    "expires_ms": "expires",
    "here": "this node",
    "names": "known loggers",
    "next_at_ms": "next retry",
    "provided": "provider count",
    "run_at_ms": "next run",
    "taken_at_ms": "last delivery",
    "why": "reason",
}
"""Headings for the fields whose names in the API would be unclear."""

EMPTY_LIST_TEXT: Final = {
    "lines": "no log lines",
    "live": "nothing changes at once",
    "names": "no logger has been used yet",
    "parts": "no plugins or components",
    "restart": "nothing needs a restart",
    "running": "nothing has been running for that long",
}
"""The text to print for an empty list, by field name. For these fields, the default "no NAME" would be unclear."""

MINOR_SESSION_FIELDS: Final = (
    "token",
    "client",
    "expires_at_ms",
    "registrations",
    "queued_bytes",
    "method",
    "listener",
    "realm",
    "dialect",
    "subscriptions",
    "idle_s",
    "transport",
    "started_at_ms",
)
"""The columns that a list of sessions loses, in this order, if the terminal is too narrow."""

_NAME_RULES: Final = {
    NAME_PATTERN: "a single name is expected; patterns (* and **) and control characters are not allowed",
    PATTERN_PATTERN: "a name or pattern is expected, without control characters, and with ** only at its end",
}

_VALUE_CHARS_MAX: Final = 60
"""The length to which a table shortens last values."""

_NOT_CANCELLED: Final = {
    "running": "a consumer already has the job",
    "gone": "the queue has no such job; if it has not ended, check the realm, and the queue and offset or the handle",
}
"""Explains the outcomes with which cancelling a job fails."""

STREAM_TIMEOUT_S: Final = 3600.0
"""The timeout after which a streaming operation is restarted. The node may have a shorter limit."""

Row = dict[str, Any]


def run(operation: Operation[Any, Any], request: Row, options: Options) -> int:
    """Run one operation and return the exit status."""
    if options["realm"]:
        request = {**request, "realm": options["realm"]}
    if options["realm"] == EVERY_REALM or operation.name == "realm.delete":
        options = {**options, "realm": ""}  # The command's own session must be in one realm, and outlast it.

    async def command(client: Client, options: Options) -> int:
        arguments = {name: value for name, value in request.items() if value is not None}
        timeout_s = _time_limit_s(operation, arguments, options["timeout_s"])
        try:
            reply: Row = (await client.call(f"{PREFIX}.{operation.name}", arguments, timeout_s=timeout_s)).value
        except BadBody as error:
            if options["as_json"] or operation.name not in ("node.reload", "node.restart"):
                raise
            # The fault is in the node's files rather than in this request, and its report may contain a traceback.
            echo(f"relay: {escape(str(error), multiline=True)}", err=True, multiline=True)
            return FAILED

        if operation.name == "realm.delete":
            return _report_deletion(reply, options["as_json"])
        if options["as_json"]:
            echo_json(reply)
        else:
            await add_node_names(client, operation.name, reply)
            if operation.names_realm:
                _print_realm(operation, reply)
            if operation.name in ("tunnel.list", "tunnel.open"):
                _complete_tunnel_urls(reply.get("tunnels", [reply]), client.address.host)
            _print_reply(reply)

        if operation.name in ("queue.cancel", "queue.withdraw", "job.cancel") and reply["outcome"] in _NOT_CANCELLED:
            if not options["as_json"]:
                echo(f"relay: not cancelled: {_NOT_CANCELLED[reply['outcome']]}", err=True)
            return FAILED
        return 0

    options = {**options, "operates": True}
    if operation.is_streaming:
        return run_command(_explain_bad_names(_streaming_command(operation, request)), options, endless=True)
    if options.get("restart_wait_s") is not None:
        return run_command(waiting_for_restart(command, request["node"] or "", options["restart_wait_s"]), options)
    return run_command(_explain_bad_names(command), options)


def _complete_tunnel_urls(rows: list[Row], node_host: str) -> None:
    """Add the host that a node without ``tunnels.host`` leaves out, because it does not know its public name."""
    host = bracket_host(node_host) or "127.0.0.1"  # A Unix socket has no host.
    for row in rows:
        if "url" in row:
            row["url"] = row["url"].replace("://:", f"://{host}:")


def _time_limit_s(operation: Operation[Any, Any], arguments: Row, timeout_s: float) -> float:
    """Return ``timeout_s`` plus the time that the node may take by design, so as not to give up before it."""
    try:
        request: Request = msgspec.convert(arguments, operation.request)
    except msgspec.ValidationError:
        return timeout_s  # The node explains what is wrong.
    return timeout_s + request.expected_duration_s()


def _explain_bad_names(command: Command) -> Command:
    """Wrap ``command`` so that an error about a name or pattern states the rule instead of its regular expression."""

    async def explaining(client: Client, options: Options) -> int:
        try:
            return await command(client, options)
        except BadBody as error:
            message = str(error)
            for regex, rule in _NAME_RULES.items():
                message = message.replace(f"Expected `str` matching regex {regex!r}", rule)
            raise BadBody(message, outcome=error.outcome) from None

    return explaining


def _streaming_command(operation: Operation[Any, Any], request: Row) -> Command:
    """Return a command that prints each reply of a streaming operation until it is interrupted."""
    arguments = {name: value for name, value in request.items() if value is not None}

    async def command(client: Client, options: Options) -> int:
        while True:
            try:
                async with client.call_stream(
                    f"{PREFIX}.{operation.name}", arguments, timeout_s=STREAM_TIMEOUT_S
                ) as replies:
                    async for reply in replies:
                        if reply.body:
                            row = _format_streamed_row(reply.value, options["as_json"])
                            echo(row, as_json=options["as_json"])
                return 0
            except DeadlineExceeded:
                continue

    return command


def _format_streamed_row(row: Row, as_json: bool) -> str:
    if as_json:
        return json.dumps(row, ensure_ascii=False)
    if row.get("subscribed"):
        return f"subscribed to {_format_value('channel', row['channel'])}"
    return format_trace(row) if "steps" in row else summary(row)


def format_trace(row: Row) -> str:
    """Format a message trace (``relay.admin.schema.traces``) as one line."""
    at = datetime.fromtimestamp(row["at_ms"] / 1000, UTC).strftime("%H:%M:%S.%f")[:-3]
    sender = _format_value("user", row.get("user", "")) or row.get("session", "") or "the node"
    steps: list[str] = []
    for step in row["steps"]:
        words = [step["step"]]
        if step.get("count"):
            words.append(str(step["count"]))
        detail = _format_value("about", step.get("about", ""))
        if detail:
            words.append(f"({detail})")
        if steps:  # The first step has no duration.
            words.append(f"in {_format_duration(step['took_us'])}")
        steps.append(" ".join(words))

    name = _format_value("name", row["name"])
    return f"{at}  {row['kind']} {name} from {sender}, {row.get('size', 0)} B: {', '.join(steps)}"


def _format_duration(duration_us: int) -> str:
    if duration_us < 10_000:
        return f"{duration_us} µs"
    if duration_us < 1_000_000:
        return f"{duration_us // 1000} ms"
    return f"{duration_us / 1_000_000:.2f} s"


def summary(row: Row) -> str:
    """Format a reply that contains no lists as one line."""
    texts = {name: _format_value(name, value) for name, value in row.items()}
    return "  ".join(f"{_heading(name)} {text}" for name, text in texts.items() if text)


def _report_deletion(reply: Row, as_json: bool) -> int:
    """Print the result of ``realm.delete``, and return a failure if it is incomplete."""
    realm = _format_value("realm", reply["realm"])
    if as_json:
        echo_json(reply)
    elif reply["missing"]:
        reasons = "; ".join(f"node {failure['node']}: {failure['why']}" for failure in reply["missing"])
        echo(f"relay: the deletion of realm {realm} is incomplete, so repeat it; {reasons}", err=True)
    elif reply["was_empty"]:
        echo(f"realm {realm} had no sessions, queues, histories or last values; check its name with `relay realm list`")
    else:
        echo(f"realm {realm} is deleted")
    return FAILED if reply["missing"] else 0


def _print_realm(operation: Operation[Any, Any], reply: Row) -> None:
    """Take the realm out of ``reply``, and say it on stderr, since scripts expect only the result on stdout."""
    realm = reply.pop("realm", "default")
    place = "all realms" if realm == EVERY_REALM else f"realm {_format_value('realm', realm)}"
    if operation.reply is not SessionsChanged:
        if is_terminal(err=True):
            echo(f"relay: in {place}", err=True)
        return

    affected = reply.pop("realms")
    if realm == EVERY_REALM and affected:
        place += f"; the sessions were in {_format_value('realms', affected)}"
    echo(f"relay: done in {place}", err=True)
    if not affected:
        hint = "" if realm == EVERY_REALM else "; for another realm, use --realm with a key that may name it"
        echo(f"relay: no session matched{hint}", err=True)


def _print_reply(reply: Row) -> None:
    """Print lists as tables and other values with their names. Nodes that did not respond are reported on stderr."""
    missing = reply.pop("missing", ())
    answered = reply.pop("answered", 1)
    if missing:
        reasons = "; ".join(f"node {failure['node']}: {failure['why']}" for failure in missing)
        echo(f"relay: {answered} of {answered + len(missing)} nodes answered; {reasons}", err=True)

    for name, value in reply.items():
        if name == "body":  # Its keys and lists are the application's, not fields of the reply.
            echo(f"body  {_format_value(name, value)}")
        elif name in ("progress", "result"):  # The same holds for these, which a job may not have.
            if value is not None:
                echo(f"{name}  {_format_value(name, value)}")
        elif name == "openapi":
            echo(json.dumps(value, indent=2), as_json=True)
        elif isinstance(value, list):
            _print_list(name, value)
        elif isinstance(value, dict):
            _print_reply(value)
        elif name == "next":
            if value:
                echo(f"relay: more with --after {_quote_for_shell(str(value))}", err=True)
        else:
            text = _format_cell(name, value)
            if text:
                echo(f"{_heading(name)}  {text}")


def _quote_for_shell(text: str) -> str:
    """Quote a name that a client has chosen, so that it is safe both to display and to paste into a command."""
    if text.isprintable():
        return shlex.quote(text)
    escaped = text.encode("unicode_escape").decode("ascii").replace("'", r"\'")
    return f"$'{escaped}'"


def _print_list(name: str, items: list[Any]) -> None:
    if not items:
        echo(EMPTY_LIST_TEXT.get(name, f"no {name}"))
    elif name == "parts":
        echo("\n\n".join(map(_describe_part, items)), multiline=True)
    elif name == "errors" and "traceback" in items[0]:
        echo("\n\n".join(map(_describe_error, items)), multiline=True)
    elif name == "running" and "stack" in items[0]:
        echo("\n\n".join(map(_describe_work, items)), multiline=True)
    elif isinstance(items[0], dict):
        if name == "sessions" and is_terminal():
            items = narrow_sessions(items, shutil.get_terminal_size().columns)
        elif name == "queues":
            items = [_rename_waiting(row) for row in items]
        elif name == "bridges":
            items = [_bridge_row(row) for row in items]
        elif name == "conversations":
            items = [_conversation_row(row) for row in items]
        elif name == "values":
            items = [_retained_row(row) for row in items]
        elif name == "loggers":
            items = [row | {"logger": row.get("logger") or "(default)"} for row in items]
        echo("\n".join(format_table(items)), multiline=True)
    else:
        echo(f"{_heading(name)}  {', '.join(_format_value(name, item) for item in items)}")


def _describe_part(part: Row) -> str:
    """Format a plugin or component as a block of lines, because its lists would not fit into a table."""
    lines = [
        ("procedures", part["procedures"]),
        ("hooks", part["hooks"]),
        *(("instance", f"{instance['state']}{_describe_place(instance)}") for instance in part["instances"]),
        *(("task", f"{task['task']}: {task['state']}{_describe_place(task)}") for task in part["tasks"]),
        ("errors", part["errors"]),
    ]
    title = _format_value("name", f"{part['name']}  {part['kind']}  {part['code']}".rstrip())
    return "\n".join([title, *(f"  {name:<10}  {_format_value(name, value)}" for name, value in lines if value)])


def _describe_error(error: Row) -> str:
    repeats = f", {error['count']} times" if error["count"] > 1 else ""
    title = f"{error['name']}  {error['kind']} {error['source']}{_describe_place(error)}{repeats}"
    lines = (error["traceback"] or error["message"]).splitlines()
    heading = f"{_format_value('at_ms', error['at_ms'])}  {_format_value('name', title)}"
    return "\n".join([heading, *(f"  {_format_value('line', line)}" for line in lines)])


def _describe_work(work: Row) -> str:
    state = ", cancelled" if work["cancelled"] else ""
    title = f"{work['name']}  {work['kind']} {work['source']}{_describe_place(work)}{state}"
    heading = f"since {_format_value('started_at_ms', work['started_at_ms'])}  {_format_value('name', title)}"
    return "\n".join([heading, *(f"  {_format_value('line', line)}" for line in work["stack"].splitlines())])


def _describe_place(row: Row) -> str:
    place = ", ".join(f"{name} {row[name]}" for name in ("node", "worker") if row.get(name))
    return f" on {place}" if place else ""


def _rename_waiting(queue: Row) -> Row:
    """Call a queue's size "queued", because the API's ``waiting`` includes delayed and unacknowledged messages."""
    return {"queued" if name == "waiting" else name: value for name, value in queue.items()}


def _bridge_row(bridge: Row) -> Row:
    row = {"backlog" if name == "waiting" else name: value for name, value in bridge.items()}
    row["backlog"] = str(row["backlog"])  # A table omits a column of zeros, but not one of texts.
    row["error"] = "; ".join(map(_describe_outage, row.pop("outages", ())))
    return row


def _describe_outage(outage: Row) -> str:
    return f"node {outage['node']}: {outage['error']}" if outage.get("node") else str(outage["error"])


def _conversation_row(conversation: Row) -> Row:
    row = dict(conversation)
    row["sides"] = "; ".join(map(_describe_side, row.pop("sides", ())))
    return row


def _describe_side(side: Row) -> str:
    node = f" on node {side['node']}" if side.get("node") else ""
    reason = f" ({side['reason']})" if side.get("reason") else ""
    return f"{side['user'] or side['session']}{node}: {side['path']}{reason}"


def _retained_row(retained: Row) -> Row:
    """Put a last value's content, shortened, into one column, whichever field it is in."""
    row = {name: value for name, value in retained.items() if name not in ("body", "text", "data", "codec")}
    if "body" in retained:
        value = _format_json(retained["body"])
    elif "data" in retained:
        value = f"{retained.get('codec', 'raw')}, base64: {retained['data']}"
    else:
        value = _format_value("text", retained.get("text", ""))
    row["value"] = value if len(value) <= _VALUE_CHARS_MAX else value[: _VALUE_CHARS_MAX - 3] + "..."
    return row


def narrow_sessions(rows: list[Row], width: int) -> list[Row]:
    """Return the sessions without as many minor fields as it takes to fit their table into ``width`` characters."""
    for field in MINOR_SESSION_FIELDS:
        if max(map(len, format_table(rows))) <= width:
            break
        rows = [{name: value for name, value in row.items() if name != field} for row in rows]
    return rows


def format_table(rows: list[Row]) -> list[str]:
    """Format ``rows`` as aligned columns with headings, omitting empty columns."""
    if not rows:
        return []

    columns = dict.fromkeys(name for row in rows for name in row)
    names = [name for name in columns if any(_format_value(name, row.get(name)) for row in rows)]

    cells = [[_heading(name) for name in names]]
    cells += [[_format_cell(name, row.get(name)) for name in names] for row in rows]
    widths = [max(len(line[column]) for line in cells) for column in range(len(names))]
    return ["  ".join(map(str.ljust, line, widths, strict=False)).rstrip() for line in cells]


def _heading(name: str) -> str:
    return HEADINGS.get(name) or name.removesuffix(TIMESTAMP_SUFFIX).replace("_", " ")


def _is_timestamp(name: str) -> bool:
    return name.endswith(TIMESTAMP_SUFFIX) or name in OTHER_TIMESTAMPS


def _format_json(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if text.isprintable() else json.dumps(value, ensure_ascii=True)


def _format_cell(name: str, value: Any) -> str:
    """Like ``_format_value``, but show a count of zero."""
    text = _format_value(name, value)
    if not text and value == 0 and not _is_timestamp(name):
        return "0"
    return text


def _format_value(name: str, value: Any) -> str:
    """Format a value for display, or return "" if it is empty. Control characters are escaped."""
    if name in JSON_FIELDS and not isinstance(value, str | None):
        return _format_json(value)
    if isinstance(value, dict):
        return _format_json(value) if value else ""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if _is_timestamp(name):
        return datetime.fromtimestamp(value / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ") if value else ""
    if isinstance(value, list):
        return ", ".join(_format_value("", item) for item in value)
    if isinstance(value, str):
        return value if value.isprintable() else json.dumps(value, ensure_ascii=True)
    return str(value) if value else ""
