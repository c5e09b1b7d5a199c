"""Prints the events of ``relay expose`` and ``relay forward``, as lines of text or of JSON."""

from __future__ import annotations

import io
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from types import SimpleNamespace
from typing import Final

from relay.cli.output import show_result
from relay.cli.terminal import echo, is_terminal
from relay.client.protocol.effects import Changed
from relay.client.tunnels.options import Exposure, Forward, Receiving, target_of
from relay.client.tunnels.service import AccessRecord
from relay.client.tunnels.tunnels import Tunnel
from relay.errors import RelayError, Unavailable
from relay.util.log_throttle import LogThrottle

CONNECTION: Final = "connection"
DECLINED_PERIOD_S: Final = 60.0
DECLINED_LINES_MAX: Final = 10


class Reporter:
    """Prints tunnel events. Write errors are ignored, so that a closed pipe does not end the tunnels."""

    def __init__(self, as_json: bool, quiet: bool) -> None:
        self._as_json = as_json
        self._quiet = quiet
        self._should_show_qr_code = not (as_json or quiet) and is_terminal()

    @property
    def on_tunnel_visit(self) -> Callable[[Tunnel, AccessRecord], None] | None:
        """The ``on_visit`` callback for ``Tunnels``. None spares it from looking at HTTP traffic."""
        if self._quiet:
            return None
        return lambda tunnel, visit: self.visit(tunnel.wanted.name, visit)

    def emit(self, fields: dict[str, object], line: str) -> None:
        with suppress(BrokenPipeError, RelayError):
            show_result(self._as_json, fields, line)

    def change(self, tunnel: Tunnel) -> None:
        target = tunnel.service.target
        fields = {"name": tunnel.wanted.name, "url": tunnel.url, "target": str(target)}
        if tunnel.closed.is_set():
            reason = str(tunnel.error or "")
            suffix = f": {reason}" if reason else ""
            self.emit({"event": "closed", **fields, "why": reason}, f"{tunnel.url} is closed{suffix}")
        elif not tunnel.told_healthy:
            self.emit({"event": "down", **fields}, f"{target} does not answer; {tunnel.url} sends it no traffic")
        else:
            self.emit({"event": "open", **fields}, f"{tunnel.url} -> {target}")
            if self._should_show_qr_code and tunnel.wanted.kind == "http":
                import segno

                self._should_show_qr_code = False
                picture = io.StringIO()
                segno.make_qr(tunnel.url, error="L").terminal(picture, compact=True, border=2)
                echo(picture.getvalue(), end="", multiline=True)

    def allowed(self, targets: Iterable[str | int]) -> None:
        self.emit({"event": "waiting"}, f"operators may open tunnels to {', '.join(map(str, targets))}")

    def offered(self, exposure: Exposure, name: str, user: str) -> None:
        hint = f"{target_of(exposure.target)} is for {', '.join(exposure.to)}: relay forward PORT {user}:{name}"
        self.emit({"event": "offered", "name": name, "to": exposure.to}, hint)

    def forwarding(self, forward: Forward) -> None:
        listen = str(target_of(forward.listen))
        service = f"{forward.user}:{forward.name}"
        self.emit({"event": "forwarding", "listen": listen, "service": service}, f"{listen} -> {service}")

    def receiving(self, receiving: Receiving) -> None:
        line = f"{receiving.directory} receives files from {', '.join(receiving.senders)}"
        self.emit({"event": "receiving", "directory": receiving.directory, "from": receiving.senders}, line)

    def path(self, forward: Forward, path: str) -> None:
        route = "directly" if path == "direct" else "through the node"
        self.emit({"event": "path", "user": forward.user, "path": path}, f"to {forward.user} {route}")

    def visit(self, name: str, visit: AccessRecord) -> None:
        if self._quiet:
            return
        outcome = visit.error or "connected"
        if visit.what:
            outcome = f"{visit.status}  {visit.seconds * 1000:5.0f} ms  {visit.what}"
        fields = {"event": "visit", "name": name, **visit._asdict()}
        self.emit(fields, f"{time.strftime('%H:%M:%S')}  {visit.visitor:<15}  {outcome}")


class StateReporter(Reporter):
    """Also remembers the state of the connection and of each entry, so that retries print nothing."""

    def __init__(self, as_json: bool, quiet: bool) -> None:
        super().__init__(as_json, quiet)
        self._states: dict[str, object] = {}
        clock = SimpleNamespace(seconds=time.monotonic)
        self._declined = LogThrottle(clock, DECLINED_PERIOD_S, DECLINED_LINES_MAX)

    def update(self, entry: str, state: object) -> bool:
        """Record the state of an entry, and return whether it has changed."""
        has_changed = self._states.get(entry) != state
        self._states[entry] = state
        return has_changed

    def failed(self, entry: str, error: RelayError) -> None:
        """Report a failure, unless the last one was of the same kind. Their texts may differ, as in a duration."""
        if self.update(entry, error.label):
            fields: dict[str, object] = {"event": "failed", "entry": entry, "error": error.label, "why": str(error)}
            self.emit(fields, f"{entry}: {error}; trying again")

    def path(self, forward: Forward, path: str) -> None:
        if self.update(f"path of {forward.listen}", path):
            super().path(forward, path)

    def declined(self, receiving: Receiving, user: str) -> None:
        """Report that a file from ``user`` was declined, unless that has been reported recently."""
        if not self._declined.allows(user):
            return
        reason = "it is larger than `size_max`" if user in receiving.senders else "`from` does not list this user"
        line = f"receive: declined a file from {user or 'a client without a user'}: {reason}"
        self.emit({"event": "declined", "user": user, "why": reason}, line)

    def notice(self, name: str, error: RelayError) -> None:
        """Report an error that no entry is waiting for, such as the rejection of a new token."""
        self.failed(name or "message", error)

    def connection_changed(self, changed: Changed) -> None:
        """Report that the client has connected, or has lost its connection."""
        if changed.state == "ready" and self.update(CONNECTION, "ready"):
            self.emit({"event": "connected"}, "connected to the node")
        elif changed.state == "waiting" and self._states.get(CONNECTION, "ready") == "ready":
            self.failed(CONNECTION, Unavailable(changed.reason))

    def client_ended(self, error: RelayError) -> None:
        """Report that the client could not log in or has closed, which has also ended all entries."""
        self.failed(CONNECTION, error)
        self._states = {CONNECTION: self._states[CONNECTION]}
