"""Tests that webhooks and last-seen times on disk survive when a real node is killed or restarted."""

from __future__ import annotations

import json
import signal
import socket
import threading
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.webhook import SECRET
from relay.test.support.servers.node_process import NodeProcess

WAIT_S = 60.0


class Receiver:
    """Responds with ``status``.

    ``offered`` has the events of all requests, and ``accepted`` those answered with 200.
    """

    def __init__(self) -> None:
        self.status = 503
        self.offered: list[dict[str, Any]] = []
        self.accepted: list[dict[str, Any]] = []
        self.changed = threading.Condition()
        receiver = self

        class Request(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                events = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["events"]
                with receiver.changed:
                    status = receiver.status
                    receiver.offered += events
                    if status == 200:
                        receiver.accepted += events
                    receiver.changed.notify_all()
                self.send_response(status)
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, format: str, *args: object) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Request)
        self.url = f"http://127.0.0.1:{self.server.server_port}/"
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def wait(self, condition: Callable[[], bool]) -> None:
        with self.changed:
            assert self.changed.wait_for(condition, WAIT_S), len(self.offered)

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()


class JsonClient:
    """A minimal client that speaks the JSON encoding over a socket."""

    def __init__(self, node: NodeProcess, user: str) -> None:
        self.socket = socket.create_connection(("127.0.0.1", node.stream), timeout=WAIT_S)
        self.lines = self.socket.makefile("rb")
        self.request({"kind": "hello", "body": {"user": user}})

    def request(self, message: dict[str, Any]) -> dict[str, Any]:
        self.socket.sendall(json.dumps(message).encode() + b"\n")
        answer: dict[str, Any] = json.loads(self.lines.readline())
        return answer

    def close(self) -> None:
        """Disconnect without a goodbye frame."""
        self.lines.close()
        self.socket.close()


class ProcessTests(SynchronousTestCase):
    def test_events_survive_kill_and_stop(self):
        receiver = Receiver()
        self.addCleanup(receiver.close)
        node = NodeProcess(
            {
                "webhooks": [
                    {
                        "name": "w",
                        "url": receiver.url,
                        "secret": SECRET,
                        "events": ["occupied", "joined", "left", "vacated"],
                        "retry_s_min": 0.05,
                        "retry_s_max": 0.2,
                    }
                ],
            }
        )
        self.addCleanup(node.close)
        for last in ("killed", "stopped"):
            node.start()
            ann = JsonClient(node, "ann")
            for channel in ("a", "b"):
                ann.request({"kind": "subscribe", "seq": 1, "name": channel})
                ann.request({"kind": "unsubscribe", "seq": 2, "name": channel})
            # Once an event has been offered, it and all earlier events are stored.
            ann.request({"kind": "subscribe", "seq": 3, "name": last})
            receiver.wait(lambda last=last: any(event["channel"] == last for event in receiver.offered))  # type: ignore[misc]
            if last == "killed":
                node.signal(signal.SIGKILL)
            node.stop()
            ann.close()
        self.assertEqual(receiver.accepted, [])
        receiver.status = 200
        node.start()

        def events_of(channel):
            # A counterpart from the last second before a crash is sent again, with the same ID.
            by_id = {event["id"]: event["event"] for event in list(receiver.accepted) if event["channel"] == channel}
            return list(by_id.values())

        receiver.wait(lambda: len(events_of("a") + events_of("b")) >= 16)
        for channel in ("a", "b"):
            self.assertEqual(events_of(channel), ["occupied", "joined", "left", "vacated"] * 2)

        bob = JsonClient(node, "bob")
        self.addCleanup(bob.close)
        state = bob.request({"kind": "presence", "seq": 1, "user": "ann"})["body"]
        self.assertEqual(state["online"], False)
        self.assertEqual(state["sessions"], 0)
        self.assertEqual(state["last_seen"] > 0, True)
