"""A blocking client of relay's protocol that can have thousands of requests in flight."""

import contextlib
import itertools
import json
import socket

from relay.test.support.polling import TIMEOUT_S

FRAMES_PER_WRITE = 100
REPEATS_MAX = 12_000


def frame(kind, name, body=None, **fields):
    """Return a request, without its ``seq``."""
    return {"kind": kind, "name": name, **({} if body is None else {"body": body}), **fields}


class Connection:
    """One session, in JSON lines.

    Attributes:
        errors: The error frames that the session has received.
        greeting: The node's answer to the hello.
    """

    def __init__(self, port, token):
        self.errors = []
        self._login = port, token
        self._others = []
        self._socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_S)
        self._lines = self._socket.makefile("rb")
        self._seqs = itertools.count(1)
        self._unanswered = set()
        self._write([{"kind": "hello", "body": {"token": token}}])
        self.greeting = json.loads(self._lines.readline())

    def open_another(self):
        """Log in again as the same user. The new connection is closed with this one."""
        self._others.append(Connection(*self._login))
        return self._others[-1]

    def close(self):
        for other in self._others:
            other.close()
        self._lines.close()
        self._socket.close()

    def leave(self):
        """End the session, and wait until the node has done so."""
        self._write([{"kind": "goodbye"}])
        with contextlib.suppress(ConnectionError):
            self._lines.read()

    def request(self, request):
        """Send one request, and return its final answer."""
        (seq,) = self._start([request])
        while True:
            answer = self._read()
            if answer.get("seq") == seq and seq not in self._unanswered:
                return answer

    def start_all(self, requests):
        """Send requests without waiting for their answers, and return once the node has read them all."""
        requests = iter(requests)
        while batch := list(itertools.islice(requests, FRAMES_PER_WRITE)):
            self._start(batch)
            self._write([{"kind": "ping", "seq": 1}])
            while self._read()["kind"] != "pong":
                pass

    def repeat_until_refused(self, make_request):
        """Send ``make_request(0)``, ``make_request(1)`` and so on, until the node refuses one. Return that error."""
        earlier_errors = len(self.errors)
        for first in range(0, REPEATS_MAX, FRAMES_PER_WRITE):
            seqs = set(self._start(map(make_request, range(first, first + FRAMES_PER_WRITE))))
            while seqs & self._unanswered:
                self._read()
            if self.errors[earlier_errors:]:
                return self.errors[earlier_errors]
        raise AssertionError(f"no limit has refused {make_request(REPEATS_MAX)['name']}")

    def _start(self, requests):
        numbered = [request | {"seq": next(self._seqs)} for request in requests]
        seqs = [request["seq"] for request in numbered]
        self._unanswered.update(seqs)
        self._write(numbered)
        return seqs

    def _write(self, frames):
        self._socket.sendall("".join(f"{json.dumps(each)}\n" for each in frames).encode())

    def _read(self):
        line = self._lines.readline()
        if not line:
            raise EOFError("the node has closed the connection")
        received = json.loads(line)
        if received["kind"] == "goodbye":
            raise EOFError(received["body"])
        if received["kind"] == "error":
            self.errors.append(received)
        if received["kind"] in ("reply", "error") and "more" not in received.get("flags", ()):
            self._unanswered.discard(received.get("seq"))
        return received
