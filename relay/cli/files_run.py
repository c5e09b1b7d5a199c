"""Implements ``relay send`` and ``relay receive`` on the asyncio client."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Final, Literal

import msgspec

from relay.cli.client_run import Options, run_command
from relay.cli.event_loop import fast_loop
from relay.cli.exit_codes import show_error
from relay.cli.output import show_result
from relay.cli.progress import ProgressBar, format_size
from relay.cli.terminal import echo
from relay.client.api import Client
from relay.client.files.receiving import Incoming, Received, Receiver
from relay.client.files.sending import send
from relay.errors import RelayError
from relay.util import platforms
from relay.wire.files import STORE

POLL_S: Final = 60.0
"""How often to poll for stored files.

Polling is needed because the notification about a new file can be lost when a session ends.
"""
LINGER_S: Final = 0.1
"""How long to wait before exiting, so that the file's sender receives the last reply."""


def run_send(options: Options) -> int:
    """Run ``relay send`` and return its exit status."""
    return run_command(_send, options, loop=fast_loop)


def run_receive(options: Options) -> int:
    """Run ``relay receive`` and return its exit status."""
    # Transfers resume with a new offer. Session resumption would only make senders wait for a killed receiver.
    return run_command(_receive, options | {"resume": False}, endless=True, loop=fast_loop)


async def _send(client: Client, options: Options) -> int:
    bar = ProgressBar(options["as_json"], time.monotonic)
    recipient = options["to"]
    store: Literal["never", "away", "always"] = "never"
    if options["always_store"]:
        store = "always"
    elif options["store"]:
        store = "away"

    for path in options["paths"]:
        name = options["name"] or path.name
        try:
            stored = await send(
                client,
                path,
                recipient,
                name=name,
                device=options["to_device"],
                store=store,
                keep_s=options["keep_s"] or 0.0,
                direct=not options["through_node"],
                wait=options["wait"],
                patience_s=options["patience_s"],
                on_progress=bar.show,
            )
        finally:
            bar.clear()

        if stored is None:
            show_result(options["as_json"], {"event": "sent", "name": name, "to": recipient}, f"{recipient} has {name}")
        else:
            until = time.strftime("%Y-%m-%d %H:%M", time.localtime(stored.expires_at_ms / 1000))
            line = f"the node keeps {name} for {recipient} until {until}; over HTTP at {stored.path}"
            show_result(options["as_json"], {"event": "stored", **msgspec.structs.asdict(stored)}, line)
    return 0


async def _receive(client: Client, options: Options) -> int:
    inbox = Inbox(options)
    as_json = options["as_json"]
    receiver = Receiver(
        client,
        options["folder"],
        inbox.accept,
        inbox.received,
        inbox.bar.show,
        not options["through_node"],
        options["window_bytes"],
    )

    async with receiver:
        if as_json:
            show_result(as_json=True, result={"event": "ready"}, line="")
        else:
            echo(f"relay: waiting for files: relay send FILE --to {client.welcome.user or 'USER'}", err=True)

        tasks = [
            asyncio.ensure_future(coroutine)
            for coroutine in (
                inbox.limit_reached.wait(),
                client.wait_closed(),
                fetch_stored_files(client, receiver, inbox, as_json),
            )
        ]
        try:
            ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for outcome in [task.result() for task in ended]:
                if isinstance(outcome, RelayError):
                    raise outcome
            async with inbox.fetching:
                await asyncio.sleep(LINGER_S)
        finally:
            inbox.bar.clear()
            for task in tasks:
                task.cancel()
    return 0


async def fetch_stored_files(client: Client, receiver: Receiver, inbox: Inbox, as_json: bool) -> None:
    """Download stored files now and as they arrive. A file that fails permanently is not retried."""
    file_stored = asyncio.Event()
    listener = client.on_push(f"{STORE}.stored", lambda _: file_stored.set())
    try:
        await _poll_store(client, receiver, inbox, file_stored, as_json)
    finally:
        listener.stop()


async def _poll_store(
    client: Client, receiver: Receiver, inbox: Inbox, file_stored: asyncio.Event, as_json: bool
) -> None:
    failed_ids: set[str] = set()
    while True:
        file_stored.clear()
        try:
            waiting = await receiver.waiting()
        except RelayError as error:
            if not error.temporary and client.state == "ready":
                raise
            waiting = []

        for file in waiting:
            if file.id in failed_ids or inbox.limit_reached.is_set():
                continue
            try:
                async with inbox.fetching:
                    await receiver.fetch(file)
            except RelayError as error:
                with suppress(OSError):  # The log may be on the same full disk as the file.
                    inbox.bar.clear()
                    show_error(error, as_json)
                if not error.temporary:
                    failed_ids.add(file.id)

        with suppress(TimeoutError):
            await asyncio.wait_for(file_stored.wait(), POLL_S)


class Inbox:
    """Decides which files to accept, prompting if necessary, and reports the received ones."""

    def __init__(self, options: Options) -> None:
        self.bar = ProgressBar(options["as_json"], time.monotonic)
        self.limit_reached = asyncio.Event()
        self.fetching = asyncio.Lock()
        self._options = options
        self._count = 0
        self._prompting = asyncio.Lock()

    async def accept(self, incoming: Incoming) -> bool:
        options = self._options
        is_too_large = options["size_max"] is not None and incoming.size > options["size_max"]
        if self.limit_reached.is_set() or is_too_large:
            return False
        if options["users"]:
            return incoming.user in options["users"]
        return options["yes"] or incoming.resumed or await self._prompt(incoming)

    def received(self, received: Received) -> None:
        self.bar.clear()
        fields = {"event": "received", "path": str(received.path), "user": received.user, "size": received.size}
        line = f"{received.path}  {format_size(received.size)} from {received.user or 'a client without a user'}"
        show_result(self._options["as_json"], fields, line)
        self._count += 1
        if self._count == self._options["count"]:
            self.limit_reached.set()

    async def _prompt(self, incoming: Incoming) -> bool:
        sender = incoming.user or "a client without a user"
        async with self._prompting:
            self.bar.clear()
            self.bar.hidden = True
            question = f"{sender} sends {incoming.name} ({format_size(incoming.size)}). Accept? [y/N] "
            echo(question, err=True, end="")
            try:
                answer = await platforms.read_terminal_line()
            finally:
                self.bar.hidden = False
            return answer.strip().lower() in ("y", "yes")
