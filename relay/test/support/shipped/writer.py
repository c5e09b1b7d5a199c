"""A back end that keeps publishing to a site while a test operates on its hosts."""

import contextlib
import itertools
import json
import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from http.client import HTTPException, HTTPSConnection

from relay.test.support.polling import wait_until
from relay.test.support.shipped.machines import LAPTOP, SITE_NAME

CHANNEL = "orders"
INTERVAL_S = 0.05
ATTEMPT_TIMEOUT_S = 30
GIVE_UP_S = 90
"""With one more attempt, this is within ``history.idempotency_window_s``."""
SETTLING_WRITES = 10
"""Enough for nginx to have tried each node several times."""


class RequestFailed(Exception):
    """The site did not answer, or answered with an error."""


@dataclass
class Phase:
    """What became of the writes during one operation.

    Attributes:
        acknowledged: The numbers of the messages that the site accepted.
        failures: The reason for each attempt that failed.
        longest_s: The longest time that a write took, with its retries.
    """

    acknowledged: list[int] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    longest_s: float = 0

    def __str__(self):
        return f"{len(self.acknowledged)} writes, {len(self.failures)} retries, the longest {self.longest_s:.1f} s"


class Writer:
    """Publishes consecutive numbers through nginx on the first host, and retries each with an idempotency key.

    If a write fails for good, the current ``phase`` raises its error.
    """

    def __init__(self, machines, api_key):
        self._network = machines.network
        self._tls = ssl.create_default_context(cadata=machines.authority.certificates)
        self._api_key = api_key
        self._phase = Phase()
        self._should_stop = threading.Event()
        self.acknowledged = []
        self._thread = ThreadPoolExecutor(1)
        self._writing = self._thread.submit(self._keep_writing)

    @contextlib.contextmanager
    def phase(self):
        """Record the writes during a ``with`` block, and a few more that show the site to be working afterwards."""
        self._phase = Phase()
        yield self._phase
        self.wait_until_working()

    def wait_until_working(self):
        """Wait until several more writes have been acknowledged."""
        phase = self._phase
        wanted = len(phase.acknowledged) + SETTLING_WRITES

        def has_settled():
            if self._writing.done():
                self._writing.result()
            return len(phase.acknowledged) >= wanted

        wait_until(has_settled, lambda: f"writes after {phase.failures}", timeout_s=3 * GIVE_UP_S)

    def finish(self):
        """Stop writing, and return the numbers in the channel's history."""
        self.close()
        self._writing.result()
        numbers = []
        page = {"next": 0}
        while "next" in page:
            page = self._request("channel.history", after=page["next"], limit=500)
            numbers += [message["body"] for message in page["messages"]]
        return numbers

    def close(self):
        self._should_stop.set()
        self._thread.shutdown()

    def _keep_writing(self):
        for number in itertools.count(1):
            if self._should_stop.wait(INTERVAL_S):
                return
            self._write(number)

    def _write(self, number):
        started = time.monotonic()
        while True:
            try:
                self._request("publish", body=number, idempotency_key=str(number))
                break
            except RequestFailed as error:
                self._phase.failures.append(f"{time.strftime('%X')} {error}")
                if time.monotonic() > started + GIVE_UP_S or self._should_stop.wait(INTERVAL_S):
                    raise
        phase = self._phase
        phase.longest_s = max(phase.longest_s, time.monotonic() - started)
        phase.acknowledged.append(number)
        self.acknowledged.append(number)

    def _request(self, operation, **arguments):
        """Call the HTTP API on a new connection. An idle one could be closed just then, by a reload of nginx."""
        body = json.dumps({"channel": CHANNEL, **arguments})
        try:
            with (
                self._network.entered(LAPTOP),
                contextlib.closing(HTTPSConnection(SITE_NAME, context=self._tls)) as http,
            ):
                stream = socket.create_connection((self._network.address(1), 443), ATTEMPT_TIMEOUT_S)
                http.sock = self._tls.wrap_socket(stream, server_hostname=SITE_NAME)
                http.request("POST", f"/api/v1/{operation}", body, {"Authorization": f"Bearer {self._api_key}"})
                response = http.getresponse()
                answer = response.read()
        except (OSError, HTTPException) as error:
            raise RequestFailed(repr(error)) from error
        if response.status != 200:
            raise RequestFailed(f"{response.status} {answer!r}")
        return json.loads(answer)
