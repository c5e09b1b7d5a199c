"""Obtains TLS certificates with ACME (RFC 8555).

This module runs an external ACME client, such as certbot, for each host that has no certificate. The ACME client
contacts the certificate authority and writes the certificate files, which the listener then loads. This module also
serves the challenge files that the ACME client writes to prove control of the host.

The client runs for one host at a time. Routes come first, and tunnels get at most half of the runs, rounded up.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.config.proxy import Acme
from relay.http.message import TEXT, HttpError, Response
from relay.nat.proxy.child_process import ProcessResult, run
from relay.util.own_files import OwnFiles
from relay.util.reactor_interface import IReactor

log = Logger()

CHALLENGE_PATH: Final = "/.well-known/acme-challenge/"
CHALLENGE_BYTES_MAX: Final = 4096
HOUR_S: Final = 3600.0

_TOKEN: Final = re.compile(r"[A-Za-z0-9_-]{1,200}")


def serve_challenge(acme: Acme, path: str, own_files: OwnFiles) -> Response:
    """Serve the challenge file for ``path``, which starts with ``CHALLENGE_PATH``. Raises ``HttpError``."""
    token = path.removeprefix(CHALLENGE_PATH)
    missing = HttpError(HTTPStatus.NOT_FOUND, "there is no such challenge")
    challenge = Path(acme.webroot, CHALLENGE_PATH[1:], token)
    if not _TOKEN.fullmatch(token) or own_files.includes(challenge):
        raise missing
    try:
        with challenge.open("rb") as file:
            return Response(file.read(CHALLENGE_BYTES_MAX), headers=[TEXT])
    except OSError:
        raise missing from None


class AcmeRunner:
    """Runs the ACME client for one host at a time.

    Args:
        covered: Returns whether a host has a certificate that is not due for renewal.
        done: Called after each successful run.
    """

    def __init__(self, reactor: IReactor, covered: Callable[[str], bool], done: Callable[[], None]) -> None:
        self._reactor = reactor
        self._has_certificate = covered
        self._on_success = done
        self._last_run_at: dict[str, float] = {}
        self._runs: deque[tuple[float, bool]] = deque()
        """The start time of each run in the last hour, and whether it was for a tunnel."""
        self._running: Deferred[ProcessResult] | None = None

    def run_if_needed(self, acme: Acme, own: Iterable[str], tunnels: Iterable[str] = ()) -> None:
        """Run the ACME client if a host needs a certificate and the rate limits allow it.

        The operator's hosts (``own``) take priority. The hosts in ``tunnels`` are chosen by users, so they get at most
        half of the permitted runs.
        """
        now = self._reactor.seconds()
        while self._runs and self._runs[0][0] <= now - HOUR_S:
            self._runs.popleft()
        if not acme.command or self._running is not None or len(self._runs) >= acme.runs_per_hour_max:
            return

        self._last_run_at = {host: when for host, when in self._last_run_at.items() if when > now - acme.again_s}
        hosts = dict.fromkeys(own, False)
        tunnel_runs = sum(for_tunnel for _, for_tunnel in self._runs)
        if 2 * tunnel_runs < acme.runs_per_hour_max:
            hosts |= {host: True for host in tunnels if host not in hosts}

        for host, for_tunnel in hosts.items():
            # Authorities do not issue certificates for single-label names or, with this challenge, IP addresses.
            is_domain_name = "." in host and not host[-1].isdigit()
            if is_domain_name and host not in self._last_run_at and not self._has_certificate(host):
                self._last_run_at[host] = now
                self._runs.append((now, for_tunnel))
                command = [word.replace("{host}", host) for word in acme.command]
                self._running = run(self._reactor, command, acme.command_s)
                self._running.addCallback(self._run_ended, host)
                return

    def stop(self) -> Deferred[Any] | None:
        """Kill the ACME client if it is running."""
        running = self._running
        if running is not None:
            running.cancel()
        return running

    def _run_ended(self, result: ProcessResult, host: str) -> None:
        self._running = None
        if result.succeeded:
            log.info("proxy.acme.command has run for {host}", host=host)
            self._on_success()
        else:
            log.error("proxy.acme.command failed for {host}: {said}", host=host, said=result.output)
