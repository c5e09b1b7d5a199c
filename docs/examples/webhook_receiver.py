"""A webhook receiver that verifies signatures and prints each event once. It needs only the standard library.

    RELAY_WEBHOOK_SECRET='the configured secret' python3 webhook_receiver.py 9000

Port 0 picks a free port. The first line of output is the URL. ``docs/guides/webhooks.md`` describes the events.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import sys
import threading
import time
from collections import OrderedDict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

TOLERANCE_S = 300
"""Older signatures are rejected, to prevent replay attacks."""
BODY_BYTES_MAX = 4_000_000
SEEN_MAX = 100_000
"""How many event IDs to remember for detecting duplicates. To detect them after a restart too, use a database."""


def genuine(secret: bytes, header: str, body: bytes, now: float) -> bool:
    """Return whether ``header``, the value of Relay-Signature, is a valid and recent signature of ``body``."""
    parts = {name: value for name, _, value in (part.partition("=") for part in header.split(","))}
    stamp = parts.get("t", "")
    if not stamp.isdecimal() or abs(now - int(stamp)) > TOLERANCE_S:
        return False
    expected = hmac.new(secret, stamp.encode() + b"." + body, hashlib.sha256).hexdigest()
    return hmac.compare_digest(expected.encode(), parts.get("v1", "").encode())


class Receiver(BaseHTTPRequestHandler):
    """Handles webhook requests. ``secret``, ``seen`` and ``lock`` are shared by all of them."""

    protocol_version = "HTTP/1.1"
    timeout = 60
    secret = b""
    lock = threading.Lock()
    seen: OrderedDict[str, None] = OrderedDict()

    def do_POST(self) -> None:
        """Process a batch of events, and then respond with 200 so that relay does not send it again."""
        size = int(self.headers.get("Content-Length", 0))
        if not 0 <= size <= BODY_BYTES_MAX:
            self.close_connection = True
            self.answer(413)
            return
        body = self.rfile.read(size)
        if not genuine(self.secret, self.headers.get("Relay-Signature", ""), body, time.time()):
            self.answer(401)
            return
        for event in json.loads(body)["events"]:
            with self.lock:
                if event["id"] in self.seen:
                    continue  # delivery is at least once, so an event can arrive twice
                print(json.dumps(event), flush=True)
                self.seen[event["id"]] = None
                if len(self.seen) > SEEN_MAX:
                    self.seen.popitem(last=False)
        self.answer(200)

    def answer(self, status: int) -> None:
        """Send a response without a body."""
        self.send_response(status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the access log."""


def main() -> None:
    """Serve until interrupted."""
    Receiver.secret = os.environ["RELAY_WEBHOOK_SECRET"].encode()
    # Each connection has its own thread, so that one that has gone silent holds up no other.
    server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1]) if len(sys.argv) > 1 else 9000), Receiver)
    print(f"http://127.0.0.1:{server.server_port}/", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
