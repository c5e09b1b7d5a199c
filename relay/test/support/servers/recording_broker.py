"""A stand-in for a NATS server without JetStream, which records what sinks publish. It runs on asyncio."""

import contextlib
import re
from collections import defaultdict
from typing import NamedTuple

from relay.util.ports import free_port


class Record(NamedTuple):
    id: str
    body: bytes


class RecordingBroker:
    """Collects ``records`` by topic. It closes a connection that publishes to one of ``refused_topics``."""

    def __init__(self):
        self.port = free_port()
        self.records = defaultdict(list)
        self.refused_topics = set()

    def section(self, *sinks):
        """Return a bridge to this broker with ``sinks``."""
        sinks = [{"jetstream": False, "retry_s_max": 1, **sink} for sink in sinks]
        return {"kind": "nats", "servers": [f"127.0.0.1:{self.port}"], "sinks": sinks}

    async def serve(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):  # Nodes get killed.
            writer.write(b"INFO {}\r\n")
            while True:
                verb, *arguments = (await reader.readuntil(b"\r\n")).decode().split()
                if verb == "PING":
                    writer.write(b"PONG\r\n")
                elif verb == "HPUB":
                    topic, *_, head_size, size = arguments
                    payload = await reader.readexactly(int(size) + len(b"\r\n"))
                    if topic in self.refused_topics:
                        return
                    record_id = re.search(rb"relay-id: (.*)\r\n", payload)[1].decode()
                    self.records[topic].append(Record(record_id, payload[int(head_size) : int(size)]))
