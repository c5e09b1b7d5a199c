"""Implements the messaging commands on the asyncio client.

Other commands also use this module to connect to a node.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import sys
from base64 import b64encode
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec import to_builtins

from relay.cli import trace_env
from relay.cli.exit_codes import FAILED, INTERRUPTED, USAGE, exit_status, show_error
from relay.cli.output import (
    CannotWrite,
    LogOutput,
    format_local_time,
    format_utc,
    show_bytes,
    show_result,
)
from relay.cli.terminal import discard_stdout, echo, is_terminal
from relay.client.aio import Client, ClientOptions, connect
from relay.client.events import Answer, Call, Event
from relay.client.options import KcpSettings, SecureChannel, TlsFiles
from relay.client.protocol.connection import CannotConnect
from relay.client.protocol.effects import Changed
from relay.client.protocol.reconnect import FIRST_USE
from relay.errors import (
    ApplicationError,
    BadBody,
    ConfigError,
    DeadlineExceeded,
    FrameTooLarge,
    RelayError,
    Unauthenticated,
)
from relay.node.key_files import KnownKeys, read_identity
from relay.util import platforms
from relay.wire.names import is_pattern

_CONNECT_RETRY_S: Final = 0.5

OUTPUT_BYTES_MAX: Final = 8_388_608
"""The maximum size of a shell command's standard output. The limit prevents running out of memory."""
STDERR_BYTES_SHOWN: Final = 1000
DUPLICATE_NOTE: Final = " before, with the same key"
COMMAND_FAILED: Final = 1000
"""The application error code for a command that exits with a non-zero status."""
COMMAND_NOT_STARTED: Final = 127
"""The exit status that shells report for a program that they cannot find."""

Options = dict[str, Any]
Command = Callable[[Client, Options], Awaitable[int]]
Connector = Callable[[Command, Options], Awaitable[int]]
Loop = Callable[[], asyncio.AbstractEventLoop]


def run(name: str, options: Options) -> int:
    """Run the named command and return its exit status."""
    return run_command(_COMMANDS[name], options, endless=name in ("sub", "serve"), has_children=name == "serve")


def run_command(
    command: Command,
    options: Options,
    endless: bool = False,
    loop: Loop | None = None,
    has_children: bool = False,
    connector: Connector | None = None,
) -> int:
    """Connect, run ``command``, disconnect and return the exit status.

    ``endless`` means that the command runs until it is interrupted, so Ctrl-C counts as success. ``has_children``
    means that it starts processes that get none of the terminal's signals. It is then cancelled, so that it ends them,
    before any signal may end this process. ``connector`` replaces ``connect_and_run``.
    """
    logging.lastResort = LogOutput(logging.WARNING)
    # The command reports the end of a subscription itself.
    logging.getLogger("relay.client").addFilter(lambda record: "has ended" not in record.getMessage())
    postponed: list[int] = []
    if has_children:
        command = partial(_postpone_fatal_signals, command, postponed)
    try:
        with asyncio.Runner(loop_factory=loop) as runner:
            return runner.run(_run_with_signals(connector or connect_and_run, command, options, endless))
    except BrokenPipeError:
        discard_stdout()
        return 0
    finally:
        if postponed:
            signal.raise_signal(postponed[0])  # Closing the loop has restored the default action.


async def _postpone_fatal_signals(command: Command, postponed: list[int], client: Client, options: Options) -> int:
    """Run ``command``. Until the loop is closed, a fatal signal cancels it, and is added to ``postponed``."""
    task = asyncio.current_task()
    assert task is not None

    def postpone(number: int) -> None:
        # A hangup comes from both the terminal and the shell, and the second must not cut the clean-up short.
        if not postponed:
            postponed.append(number)
            task.cancel()

    for number in platforms.fatal_signals():
        platforms.add_signal_handler(number, partial(postpone, number))
    return await command(client, options)


async def _run_with_signals(connector: Connector, command: Command, options: Options, endless: bool) -> int:
    task = asyncio.current_task()
    assert task is not None
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        platforms.add_signal_handler(signal_number, task.cancel)

    try:
        return await connector(command, options)
    except RelayError as error:
        if isinstance(error, CannotWrite):
            discard_stdout()
        show_error(error, options["as_json"])
        has_credentials = options["token"] or options["password"] or options["key"] or options.get("token_file")
        if isinstance(error, Unauthenticated) and not has_credentials and not options["as_json"]:
            echo("relay: give a token or API key with --token or RELAY_TOKEN", err=True)
        return exit_status(error)
    except asyncio.CancelledError:
        return 0 if endless else INTERRUPTED


async def connect_and_run(command: Command, options: Options) -> int:
    """Run ``command`` with a new client, and return its result. Raises ``RelayError``."""
    metadata = {}
    for pair in options.get("metadata", ()):
        key, equals, value = pair.partition("=")
        if not equals or not key:
            show_error(ConfigError(f"--meta {pair}: KEY=VALUE expected"), options["as_json"])
            return USAGE
        metadata[key] = value

    timeout_s = options["timeout_s"]
    waits_for_node = options.get("waits_for_node", False)
    settings = ClientOptions(
        connect_timeout_s=timeout_s,
        connect_rounds_max=0 if waits_for_node else 1,
        request_timeout_s=timeout_s,
        proxy=options["proxy"],
        tls=TlsFiles(ca=options["ca"]),
        secure=_load_secure_channel(options),
        kcp=KcpSettings(key=options["kcp_key"]),
        close_timeout_s=min(timeout_s, 5.0),
        operates=options.get("operates", False),
        tracing=trace_env.tracing(os.environ),
        heartbeat_s=options.get("heartbeat_s", 0.0),
        backoff_s_max=options.get("backoff_s_max", ClientOptions().backoff_s_max),
        resume=options.get("resume", True),
    )

    state_reporter = _StateReporter(options["as_json"], waits_for_node, options.get("catches_up", False))
    connect_once = partial(
        connect,
        *options["urls"],
        prefer=options["prefer"],
        user=options["user"],
        token=options["token"],
        password=options["password"],
        realm=options["realm"],
        device=options["device"],
        options=settings,
        on_state=options.get("on_state", state_reporter),
        on_notice=options.get("on_notice"),
        on_recovered=_report_recovery,
        on_gap=lambda frames: echo("relay: messages may have been missed", err=True),
    )
    client = await _retry_connecting(connect_once, options.get("connect_wait_s", 0.0))
    async with client:
        return await command(client, {**options, "metadata": metadata})


async def _retry_connecting(connect_once: Callable[[], Awaitable[Client]], wait_s: float) -> Client:
    """Connect, trying again for ``wait_s`` while no node is reachable. Rejected credentials fail at once."""
    now = asyncio.get_running_loop().time
    deadline = now() + wait_s
    while True:
        try:
            return await connect_once()
        except CannotConnect:
            if now() >= deadline:
                raise
        await asyncio.sleep(_CONNECT_RETRY_S)


def _load_secure_channel(options: Options) -> SecureChannel:
    """Load the client's key. If a URL uses trust on first use, also load the file of known server keys."""
    private = read_identity(Path(options["key"])) if options["key"] else b""
    if not any(f"key={FIRST_USE}" in url for url in options["urls"]):
        return SecureChannel(private=private)
    home = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    return SecureChannel(private=private, known=KnownKeys(home / "relay" / "known_keys.json"))


class _StateReporter:
    """Reports disconnects and reconnects on standard error.

    Args:
        catches_up: Whether the command fetches what it has missed, even in a new session.
    """

    def __init__(self, as_json: bool, waits_for_node: bool = False, catches_up: bool = False) -> None:
        self._as_json = as_json
        self._waits_for_node = waits_for_node
        self._catches_up = catches_up
        self._has_connected = False
        self._is_reconnecting = False

    def __call__(self, changed: Changed) -> None:
        if changed.state == "ready":
            if self._has_connected and self._is_reconnecting and not self._as_json:
                if changed.resumed:
                    outcome = "nothing was missed"
                elif self._catches_up:
                    outcome = "continuing from the last change"
                else:
                    outcome = "as a new session; messages may have been missed"
                echo(f"relay: connected again, {outcome}", err=True)
            self._has_connected = True
            self._is_reconnecting = False
        elif changed.state == "waiting" and (self._has_connected or self._waits_for_node) and not self._is_reconnecting:
            self._is_reconnecting = True
            if not self._as_json:
                echo(f"relay: {changed.reason}; trying again", err=True)


def _report_recovery(channel: str, recovered: bool) -> None:
    """Report on standard error whether a channel's missed events were recovered."""
    outcome = "nothing was missed" if recovered else "messages may have been missed, and cannot be recovered"
    echo(f"relay: {channel}: {outcome}", err=True)


# --- values -------------------------------------------------------------------------------------------------------


def read_value(options: Options) -> tuple[Any, str | None]:
    """Read the message value from the command line or standard input, and return it with its codec."""
    argument: str | None = options["value"]
    data = sys.stdin.buffer.read() if argument in (None, "-") else os.fsencode(argument)
    return parse_body(data, options["codec"])


def parse_body(data: bytes, codec: str | None) -> tuple[Any, str | None]:
    """Decode ``data``, and return the value with its codec. Raises ``BadBody``."""
    if codec == "raw":
        return data, codec
    try:
        text = data.decode()
        return (json.loads(text) if codec == "json" else text), codec
    except ValueError as error:
        if codec is None:
            return data, "raw"
        raise BadBody(f"the value is not valid {codec}: {error}") from None


def format_event(event: Event) -> tuple[Any, str]:
    """Return the event's value in two forms: for JSON output, and as a line of text."""
    try:
        value = event.value
    except RelayError as error:
        return None, f"({error})"
    if isinstance(value, bytes):
        try:
            text = value.decode()
        except UnicodeDecodeError:
            return {"base64": b64encode(value).decode()}, f"({len(value)} bytes)"
        return text, text
    if isinstance(value, str):
        return value, value
    return value, json.dumps(value, ensure_ascii=False)


def _print_event(event: Event, as_json: bool) -> None:
    value, line = format_event(event)
    fields = {
        "kind": event.kind,
        "name": event.name,
        "user": event.sender_user,
        "session": event.sender_session,
        "codec": event.codec,
        "value": value,
        "metadata": event.metadata,
    }
    if event.offset is not None:
        fields |= {"offset": event.offset, "epoch": event.epoch}

    sender = sender_name(event)
    if event.kind in ("joined", "left", "occupied", "vacated"):
        line = event.kind
    show_result(as_json, fields, f"{event.name}  <{sender}>  {line}")


def _pluralize(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def _describe_hand_over(node_count: int) -> str:
    return f" here; handed on to {_pluralize(node_count, 'other node')}"


# --- the commands -------------------------------------------------------------------------------------------------


async def _publish(client: Client, options: Options) -> int:
    channel = options["channel"]
    flags: tuple[str, ...] = ()
    if options["no_echo"]:
        flags += ("no_echo",)
    if options["no_count"]:
        flags += ("no_count",)
    if options["retain"]:
        flags += ("retained",)

    async def publish(value: Any, codec: str | None) -> None:
        extras = {"metadata": options["metadata"]}
        if options["ttl_ms"]:
            extras["ttl_ms"] = options["ttl_ms"]
        if options["once"]:
            extras["idempotency_key"] = options["once"]
        receipt = await client.publish(channel, value, codec=codec, flags=flags, **extras)
        assert receipt is not None

        fields = {"channel": channel, "reached": receipt.reached}
        if receipt.offset is not None:
            fields |= {"offset": receipt.offset, "epoch": receipt.epoch}
        outcome = f", {_pluralize(receipt.reached, 'session')} reached"
        if options["no_count"] and receipt.unsure:
            fields["unsure"] = receipt.unsure
            outcome += _describe_hand_over(receipt.unsure)
        if receipt.repeated:
            fields["repeated"] = True
            outcome = DUPLICATE_NOTE
        show_result(options["as_json"], fields, f"published to {channel}{outcome}")

    if not options["lines"]:
        await publish(*read_value(options))
        return 0

    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.buffer.readline):
        await publish(*parse_body(line.rstrip(b"\r\n"), options["codec"]))
    return 0


async def _subscribe(client: Client, options: Options) -> int:
    count_max = options["count"]
    as_json = options["as_json"]
    finished: asyncio.Future[RelayError | None] = asyncio.get_running_loop().create_future()
    printed = 0

    def end(error: RelayError | None) -> None:
        if not finished.done():
            finished.set_result(error)

    def show(event: Event) -> None:
        nonlocal printed
        if finished.done():
            return
        try:
            _print_event(event, as_json)
        except (BrokenPipeError, CannotWrite) as error:
            finished.set_exception(error)
            return
        printed += 1
        if printed == count_max:
            end(None)

    for pattern in options["pushes"]:
        client.on_push(pattern, show)
    recovery = _recovery_arguments(options)
    subscriptions = [
        client.subscribe(
            pattern,
            show,
            presence=options["presence"],
            retained=options["retained"],
            on_end=end,
            **({} if is_pattern(pattern) else recovery),
        )
        for pattern in options["patterns"]
    ]

    for subscription in subscriptions:
        await subscription
        if recovery and subscription.recovered is False:
            echo(f"relay: {subscription.name}: the requested history is not available", err=True)
    if not as_json:
        echo(f"relay: listening as {client.welcome.user or 'an anonymous user'}", err=True)

    closed = asyncio.ensure_future(client.wait_closed())
    closed.add_done_callback(lambda done: None if done.cancelled() else end(done.result()))
    try:
        error = await asyncio.wait_for(finished, options["for_s"])
    except TimeoutError:
        if count_max is None:
            return 0
        raise DeadlineExceeded(f"{printed} of {count_max} messages came in {options['for_s']:g} s") from None
    finally:
        closed.cancel()
    if error is not None:
        raise error
    return 0


def _recovery_arguments(options: Options) -> dict[str, Any]:
    """Convert ``--since`` and ``--last`` to arguments for ``Client.subscribe``."""
    if options["since"]:
        offset, colon, epoch = options["since"].partition(":")
        if not colon or not offset.isdecimal():
            raise ConfigError(f"--since {options['since']}: OFFSET:EPOCH expected")
        return {"since": (int(offset), epoch)}
    return {"last": options["last"]} if options["last"] else {}


async def _history(client: Client, options: Options) -> int:
    last = options["last"]
    as_json = options["as_json"]
    backwards = options["backwards"] or bool(last)
    page = await client.history(
        options["channel"],
        after=options["after"],
        before=options["before"],
        limit=last or options["limit"],
        backwards=backwards,
    )

    events = reversed(page.events) if last else page.events
    for event in events:
        value, line = format_event(event)
        at_ms = event.fields.get("accepted_at", 0)
        show_result(
            as_json,
            {
                "offset": event.offset,
                "epoch": event.epoch,
                "accepted_at": at_ms,
                "user": event.sender_user,
                "session": event.sender_session,
                "codec": event.codec,
                "value": value,
                "metadata": event.metadata,
            },
            f"{event.offset}  {format_utc(at_ms)}  <{sender_name(event)}>  {line}",
        )
    if page.next and not last and not as_json:
        echo(f"relay: more with --{'before' if backwards else 'after'} {page.next}", err=True)
    return 0


async def _last(client: Client, options: Options) -> int:
    limit = options["limit"]
    as_json = options["as_json"]
    events = await client.last_values(options["pattern"], limit=limit, after=options["after"])
    for event in events:
        value, line = format_event(event)
        at_ms = event.fields.get("accepted_at", 0)
        show_result(
            as_json,
            {
                "channel": event.name,
                "accepted_at": at_ms,
                "user": event.sender_user,
                "session": event.sender_session,
                "codec": event.codec,
                "value": value,
                "metadata": event.metadata,
            },
            f"{event.name}  {format_utc(at_ms)}  <{sender_name(event)}>  {line}",
        )
    if events.stale:
        echo("relay: these values may be out of date, because the node is cut off or catching up", err=True)
    if len(events) == limit and not as_json:
        echo(f"relay: there may be more: --after {events[-1].name}", err=True)
    return 0


def sender_name(event: Event) -> str:
    """Return a short name for the user or session that sent ``event``."""
    return event.sender_user or event.sender_session[-8:] or "server"


async def _push(client: Client, options: Options) -> int:
    value, codec = read_value(options)
    targets: dict[str, Any] = {
        "user": options["to"],
        "device": options["to_device"],
        "session": options["session"],
        "procedure": options["procedure"],
        "all": options["everybody"],
        "metadata": options["metadata"],
    }
    targets = {key: target for key, target in targets.items() if target}
    receipt = await client.push(options["name"], value, codec=codec, count=not options["no_count"], **targets)

    if receipt.offset is not None:  # A rule for this name sent it to the inbox.
        line = f"stored in the inbox of {options['to']} as {receipt.offset}"
        show_result(options["as_json"], {"user": options["to"], "offset": receipt.offset}, line)
        return 0

    fields = {"addressed": receipt.addressed, "reached": receipt.reached}
    line = f"{receipt.reached} of {_pluralize(receipt.addressed, 'session')} reached"
    is_handed_on = options["no_count"] and receipt.unsure
    if is_handed_on:
        fields["unsure"] = receipt.unsure
        line += _describe_hand_over(receipt.unsure)
    show_result(options["as_json"], fields, line)
    return 0 if receipt.reached or is_handed_on else FAILED


async def _call(client: Client, options: Options) -> int:
    value, codec = read_value(options)
    targets: dict[str, Any] = {
        "user": options["to"],
        "device": options["to_device"],
        "session": options["session"],
        "provider": options["provider"],
        "metadata": options["metadata"],
    }
    targets = {key: value for key, value in targets.items() if value}
    name = options["name"]
    as_json = options["as_json"]

    def show(event: Event) -> None:
        json_value, line = format_event(event)
        if as_json:
            show_result(
                as_json=True, result={"value": json_value, "codec": event.codec, "metadata": event.metadata}, line=""
            )
        elif event.codec == "raw" and not is_terminal():
            show_bytes(event.body)
        else:
            show_result(as_json=False, result={}, line=line, multiline=True)

    if options["stream"]:
        async with client.call_stream(name, value, codec=codec, **targets) as replies:
            async for event in replies:
                show(event)
    else:
        show(await client.call(name, value, codec=codec, **targets))
    return 0


async def _serve(client: Client, options: Options) -> int:
    count_max = options["count"]
    as_json = options["as_json"]
    finished: asyncio.Future[RelayError | None] = asyncio.get_running_loop().create_future()
    semaphore = asyncio.Semaphore(options["parallel"])
    answered = 0

    async def answer(call: Call) -> Answer:
        nonlocal answered
        async with semaphore:
            status, result = await run_shell(options["command"], call)
        answered += 1

        sender = call.sender_user or call.sender_session[-8:]
        entry = {"name": call.name, "user": call.sender_user, "session": call.sender_session, "status": status}
        outcome = "answered" if status == 0 else f"failed with status {status}"
        try:
            show_result(as_json, entry, f"{call.name}  <{sender}>  {outcome}")
        except (BrokenPipeError, CannotWrite) as error:  # The caller still gets the reply.
            if not finished.done():
                finished.set_exception(error)

        if answered == count_max and not finished.done():
            finished.set_result(None)
        if isinstance(result, RelayError):
            raise result
        return result

    def end(error: RelayError | None) -> None:
        if not finished.done():
            finished.set_result(error)

    await client.register(options["name"], answer, policy=options["policy"], on_end=end)
    if not as_json:
        echo(f"relay: answering {options['name']}", err=True)
    error = await finished
    if error is not None:
        raise error
    return 0


async def run_shell(command: tuple[str, ...], request: Event) -> tuple[int, Answer | RelayError]:
    """Run ``command`` for one call or queue message, and return its exit status with the reply or the error."""
    environment = {
        **trace_env.environment(os.environ, request),
        "RELAY_PROCEDURE": request.name,
        "RELAY_FROM_USER": request.sender_user,
        "RELAY_FROM_SESSION": request.sender_session,
        "RELAY_FROM_METADATA": json.dumps(request.metadata),
    }
    start: Any = asyncio.create_subprocess_shell if len(command) == 1 else asyncio.create_subprocess_exec

    try:
        process: asyncio.subprocess.Process = await start(
            *command,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env=environment,
            start_new_session=True,
        )
    except OSError as error:
        text = f"{command[0]}: {error.strerror}"
        return COMMAND_NOT_STARTED, ApplicationError(text, app_code=COMMAND_FAILED, outcome="not_done")

    try:
        output, stderr, _ = await asyncio.gather(
            _read_output(process.stdout), _read_output(process.stderr), _write_input(process, request)
        )
        status = await process.wait()
    except FrameTooLarge as error:
        return platforms.KILLED_STATUS, error
    finally:
        if process.returncode is None:
            platforms.kill_process_tree(process.pid)
            await process.wait()

    if status != 0:
        text = stderr[-STDERR_BYTES_SHOWN:].decode(errors="replace").strip() or f"the command ended with {status}"
        return status, ApplicationError(text, app_code=COMMAND_FAILED, data={"status": status})
    value, codec = parse_body(output, None)
    return 0, Answer(value, codec)


async def _write_input(process: asyncio.subprocess.Process, request: Event) -> None:
    assert process.stdin is not None
    try:
        process.stdin.write(request.body)
        await process.stdin.drain()
    except BrokenPipeError, ConnectionResetError:
        pass  # A command does not have to read its input.
    finally:
        process.stdin.close()


async def _read_output(stream: asyncio.StreamReader | None) -> bytes:
    assert stream is not None
    parts: list[bytes] = []
    size = 0
    while part := await stream.read(65_536):
        parts.append(part)
        size += len(part)
        if size > OUTPUT_BYTES_MAX:
            raise FrameTooLarge(f"the command wrote more than {OUTPUT_BYTES_MAX} bytes")
    return b"".join(parts)


async def _presence(client: Client, options: Options) -> int:
    channel = options["channel"]
    as_json = options["as_json"]
    if not channel:
        status = await client.online(options["of"])
        _warn_of_missing_nodes(status.unsure)
        line = f"online, {_pluralize(status.sessions, 'session')}"
        if not status.online:
            line = f"last seen {format_local_time(status.last_seen)}" if status.last_seen else "never seen"
        show_result(
            as_json,
            {
                "user": options["of"],
                "online": status.online,
                "sessions": status.sessions,
                "last_seen": status.last_seen,
            },
            line,
        )
        return 0

    members = await client.presence(channel, count_only=options["count_only"])
    _warn_of_missing_nodes(members.unsure)
    if options["count_only"]:
        show_result(as_json, {"channel": channel, "count": members.count}, str(members.count))
        return 0

    for member in members.members:
        user = member.user or "(anonymous)"
        columns = [user, member.device, member.role, f"since {format_local_time(member.since)}", member.session]
        if member.info is not None:
            columns.append(json.dumps(member.info, ensure_ascii=False))
        show_result(as_json, to_builtins(member), "  ".join(filter(None, columns)))
    if members.count > len(members.members) and not as_json:
        echo(f"relay: {members.count} in all", err=True)
    return 0


def _warn_of_missing_nodes(count: int) -> None:
    if count:
        echo(f"relay: this leaves out {_pluralize(count, 'node')} that did not answer", err=True)


_COMMANDS: Final[dict[str, Command]] = {
    "pub": _publish,
    "sub": _subscribe,
    "history": _history,
    "last": _last,
    "push": _push,
    "call": _call,
    "serve": _serve,
    "presence": _presence,
}
