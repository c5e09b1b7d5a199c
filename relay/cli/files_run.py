"""Implements ``relay send`` and ``relay receive`` on the asyncio client."""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import suppress
from typing import Final, Literal

import msgspec

from relay.cli.client_run import Options, run_command
from relay.cli.event_loop import fast_loop
from relay.cli.exit_codes import show_error
from relay.cli.output import IN_JSON, show_result
from relay.cli.progress import ProgressBar, size_text
from relay.client.api import Client
from relay.client.files.receiving import Incoming, Received, Receiver
from relay.client.files.sending import send
from relay.errors import RelayError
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
    bar, to = ProgressBar(options["as_json"], time.monotonic), options["to"]
    store: Literal["never", "away", "always"] = "away" if options["store"] else "never"
    for path in options["paths"]:
        name = options["name"] or path.name
        try:
            stored = await send(
                client,
                path,
                to,
                name=name,
                device=options["to_device"],
                store="always" if options["always_store"] else store,
                keep_s=options["keep_s"] or 0.0,
                direct=not options["through_node"],
                wait=options["wait"],
                patience_s=options["patience_s"],
                on_progress=bar.show,
            )
        finally:
            bar.clear()
        if stored is None:
            show_result(options["as_json"], {"event": "sent", "name": name, "to": to}, f"{to} has {name}")
        else:
            until = time.strftime("%Y-%m-%d %H:%M", time.localtime(stored.expires_at_ms / 1000))
            line = f"the node keeps {name} for {to} until {until}; over HTTP at {stored.path}"
            show_result(options["as_json"], {"event": "stored", **msgspec.structs.asdict(stored)}, line)
    return 0


async def _receive(client: Client, options: Options) -> int:
    inbox, as_json = _Inbox(options), options["as_json"]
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
            show_result(True, {"event": "ready"}, "")
        else:
            print(f"relay: waiting for files: relay send FILE --to {client.welcome.user or 'USER'}", file=sys.stderr)
        tasks = [
            asyncio.ensure_future(each)
            for each in (inbox.limit_reached.wait(), client.wait_closed(), _fetch(client, receiver, inbox, as_json))
        ]
        try:
            ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for outcome in [each.result() for each in ended]:
                if isinstance(outcome, RelayError):
                    raise outcome
            async with inbox.fetching:
                await asyncio.sleep(LINGER_S)
        finally:
            inbox.bar.clear()
            for task in tasks:
                task.cancel()
    return 0


async def _fetch(client: Client, receiver: Receiver, inbox: _Inbox, as_json: bool) -> None:
    """Download stored files now and as they arrive. A file that fails permanently is not retried."""
    stored, refused = asyncio.Event(), set[str]()
    client.on_push(f"{STORE}.stored", lambda _: stored.set())
    while True:
        stored.clear()
        try:
            waiting = await receiver.waiting()
        except RelayError as error:
            if not error.temporary and client.state == "ready":
                raise
            waiting = []
        for each in (each for each in waiting if each.id not in refused and not inbox.limit_reached.is_set()):
            try:
                async with inbox.fetching:
                    await receiver.fetch(each)
            except RelayError as error:
                inbox.bar.clear()
                show_error(error, as_json)
                if not error.temporary:
                    refused.add(each.id)
        with suppress(TimeoutError):
            await asyncio.wait_for(stored.wait(), POLL_S)


class _Inbox:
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
        if self.limit_reached.is_set() or (options["size_max"] is not None and incoming.size > options["size_max"]):
            return False
        if options["users"]:
            return incoming.user in options["users"]
        return options["yes"] or incoming.resumed or await self._prompt(incoming)

    def received(self, received: Received) -> None:
        self.bar.clear()
        fields = {"event": "received", "path": str(received.path), "user": received.user, "size": received.size}
        line = f"{received.path}  {size_text(received.size)} from {received.user or 'a client without a user'}"
        show_result(self._options["as_json"], fields, line)
        self._count += 1
        if self._count == self._options["count"]:
            self.limit_reached.set()

    async def _prompt(self, incoming: Incoming) -> bool:
        loop, typed = asyncio.get_running_loop(), asyncio.Event()
        sender = (incoming.user or "a client without a user").translate(IN_JSON)
        async with self._prompting:
            self.bar.clear()
            self.bar.hidden = True
            question = f"{sender} sends {incoming.name} ({size_text(incoming.size)}). Accept? [y/N] "
            print(question, end="", file=sys.stderr, flush=True)
            loop.add_reader(sys.stdin.fileno(), typed.set)
            try:
                await typed.wait()
            finally:
                loop.remove_reader(sys.stdin.fileno())
                self.bar.hidden = False
            return sys.stdin.readline().strip().lower() in ("y", "yes")
