"""A client for NATS's key-value store, with as much of its protocol as a put and a watch need."""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import Callable
from typing import Final
from urllib.parse import urlsplit

STREAM: Final = {"name": "KV_values", "subjects": ["$KV.values.>"], "storage": "file", "max_msgs_per_subject": 1}
"""The stream behind a bucket."""
HEARTBEAT_NS: Final = 5_000_000_000


class NatsClient:
    """One connection. Use ``connect`` to create it."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._inbox = f"inbox.{secrets.token_hex(8)}"
        self._replies: dict[bytes, asyncio.Future[bytes]] = {}
        self._on_value: Callable[[bytes], object] = lambda subject: None
        self._reading = asyncio.create_task(self._read())
        writer.write(f'CONNECT {{"verbose":false,"headers":true}}\r\nSUB {self._inbox}.> 1\r\n'.encode())

    @classmethod
    async def connect(cls, url: str) -> NatsClient:
        """Connect to a server that needs no credentials."""
        address = urlsplit(url)
        return cls(*await asyncio.open_connection(address.hostname, address.port))

    async def put(self, key: str, value: bytes) -> None:
        """Store a value, and wait for the acknowledgement."""
        await self._request(f"$KV.values.{key}", value)

    async def watch(self, pattern: str, on_value: Callable[[bytes], object]) -> None:
        """Call ``on_value`` with the subject of each present and future value, using an ordered consumer."""
        self._on_value = on_value
        deliver_to = f"values.{secrets.token_hex(8)}"
        self._writer.write(f"SUB {deliver_to} 2\r\n".encode())  # A wildcard does not count as a consumer's reader.
        config = {
            "deliver_subject": deliver_to,
            "filter_subject": f"$KV.values.{pattern}",
            "deliver_policy": "last_per_subject",
            "ack_policy": "none",
            "max_deliver": 1,
            "flow_control": True,
            "idle_heartbeat": HEARTBEAT_NS,
            "mem_storage": True,
            "num_replicas": 1,
        }
        body = json.dumps({"stream_name": STREAM["name"], "config": config}).encode()
        await self._request(f"$JS.API.CONSUMER.CREATE.{STREAM['name']}", body)

    async def close(self) -> None:
        """Disconnect."""
        self._reading.cancel()
        self._writer.close()
        await self._writer.wait_closed()

    async def _request(self, subject: str, body: bytes) -> None:
        reply_to = f"{self._inbox}.{secrets.token_hex(8)}"
        reply = self._replies[reply_to.encode()] = asyncio.get_running_loop().create_future()
        self._writer.write(f"PUB {subject} {reply_to} {len(body)}\r\n".encode() + body + b"\r\n")
        error = json.loads(await reply).get("error")
        if error:
            raise RuntimeError(f"nats-server refused {subject}: {error}")

    async def _read(self) -> None:
        while line := await self._reader.readline():
            operation, *words = line.split()
            if operation == b"PING":
                self._writer.write(b"PONG\r\n")
            elif operation in (b"MSG", b"HMSG"):
                self._handle(operation, words, await self._reader.readexactly(int(words[-1]) + 2))

    def _handle(self, operation: bytes, words: list[bytes], payload: bytes) -> None:
        subject = words[0]
        if subject in self._replies:
            self._replies.pop(subject).set_result(payload)
        elif operation == b"MSG":
            self._on_value(subject)
        elif b"FlowControl" in payload:
            self._writer.write(b"PUB " + words[2] + b" 0\r\n\r\n")
