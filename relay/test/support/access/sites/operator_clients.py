"""The real counterparts of operators, and the nodes that know their credentials."""

import contextlib
import http.client
import json
from typing import NamedTuple

from relay.test.support.access.clients import HOST, Login, RelayClient
from relay.test.support.access.sites.catalog import KEY_GROUP, PROCEDURES
from relay.test.support.access.sites.nodes import SiteNodes
from relay.test.support.access.sites.operators import Key
from relay.test.support.polling import TIMEOUT_S, wait_until

STREAMS = ("trace", "channel.follow", "drain.follow")
LISTS_OF_RESULTS = ("broadcast", "batch")
FEATURES = {
    "key_groups": [{"name": KEY_GROUP}],
    "rooms": {"classes": ["relay.test.support.fixtures.rooms:Game"]},
    "files": {},
    "tunnels": {},
}
"""The settings without which some built-in procedures do not exist."""


class Answer(NamedTuple):
    """The name of the error, or "" after a success, and the whole response."""

    error: str
    text: str


class OperatedNodes(SiteNodes):
    """Nodes with a site, all optional features, and the credentials of ``operators``.

    Attributes:
        procedures: The built-in procedures that exist in their topology.
    """

    def __init__(self, topology="one", *arguments):
        super().__init__(topology, *arguments, has_plugin=False)
        self.operators = ()
        has_backups = topology == "cluster"
        self.procedures = [name for name in PROCEDURES if has_backups or not name.startswith("$backup.")]
        for node in self:
            node.config |= FEATURES

    def _set(self, node, settings):
        super()._set(node, settings)
        keys = [operator.settings for operator in self.operators if isinstance(operator, Key)]
        users = [operator.settings for operator in self.operators if not isinstance(operator, Key)]
        auth = node.config["auth"]
        auth["static"] = [*auth.get("static", ()), *users]
        if "static" not in auth.get("order", ["static"]):
            auth["order"] = ["static", *auth["order"]]
        node.config["api"] |= {"keys": [*node.config["api"]["keys"], *keys], "traces_max": 100}

    def _restart(self):
        super()._restart()
        for node in self:
            wait_until(lambda node=node: self._has_key_groups(node), "the key groups to start", interval_s=0.1)

    def _has_key_groups(self, node):
        return not any(group["error"] for group in self.operate("kv.groups", via=node)["groups"])

    @contextlib.contextmanager
    def invalid_file(self, node, text):
        """Let the node find a mistake in its configuration file, so that it neither reloads nor restarts."""
        node.file.write_text(text)
        try:
            yield
        finally:
            node.write_config()

    def recover_from_drain(self, node):
        """Cancel a drain, which has disconnected the oldest client of each process at once."""
        self.operate("drain.cancel", via=node)
        self.reconnect_application()


class HttpOperator:
    """Sends an API key's requests over HTTP."""

    def __init__(self, node, key):
        self._node = node
        self._headers = {"Authorization": f"Bearer {key.secret}"}
        self._cleanup = contextlib.ExitStack()

    def disconnect(self):
        self._cleanup.close()

    def _send(self, operation, fields):
        connection = http.client.HTTPConnection(HOST, self._node.web, timeout=TIMEOUT_S)
        self._cleanup.callback(connection.close)
        if (
            operation == "application.openapi" and not fields
        ):  # It also has a route of its own, which must check the same.
            connection.request("GET", "/api/v1/application/openapi.json", headers=self._headers)
        else:
            connection.request("POST", f"/api/v1/{operation}", json.dumps(fields), self._headers)
        return self._cleanup.enter_context(connection.getresponse())

    def run(self, operation, fields):
        with contextlib.closing(self._cleanup):
            response = self._send(operation, fields)
            if response.status != 200:
                text = response.read().decode()
                return Answer(json.loads(text)["type"].rpartition(":")[2], text)
            if operation == "trace":
                return Answer("", "")
            text = self._next_event(response) if operation in STREAMS else response.read().decode()
        has_errors_inside = operation in (*STREAMS, *LISTS_OF_RESULTS)
        return Answer("denied" if has_errors_inside and 'denied"' in text else "", text)

    def call(self, procedure, arguments):
        return self.run("call", {"name": procedure, "body": arguments, "deadline_ms": 200})

    def start_trace(self):
        self._trace = self._send("trace", {})

    def next_trace(self):
        return self._next_event(self._trace)

    def _next_event(self, response):
        while not (line := response.readline().decode()).startswith("data:"):
            assert line, "the stream has ended"
        return line


class SessionOperator(RelayClient):
    """Sends an operator's requests through a session. ``nudge`` makes a trace yield something."""

    def __init__(self, nudge):
        super().__init__("operator")
        self._nudge = nudge

    def log_in_as(self, node, operator):
        login = Login(operator.user, operator.secret) if operator.user else Login(token=operator.secret)
        try:
            return self.log_in(node, login)
        except EOFError:
            return False

    def run(self, operation, fields):
        answer = self.call(f"$admin.{operation}", fields)
        return answer._replace(error="denied") if operation in LISTS_OF_RESULTS and 'denied"' in answer.text else answer

    def call(self, procedure, arguments):
        """Return the first reply, and cancel the call if more are to come."""
        seq = self._start_call(procedure, arguments)
        if procedure == "$admin.trace":
            wait_until(lambda: self._has_reply_after_nudge(seq), "the trace to begin")
        reply = self._reply_to(seq)
        if "more" in reply.get("flags", ()):
            self._send({"kind": "cancel", "seq": seq})
        return Answer(reply.get("error_name", ""), json.dumps(reply))

    def start_trace(self):
        self._trace = self._start_call("$admin.trace", {})
        wait_until(lambda: self._has_reply_after_nudge(self._trace), "the trace to begin")

    def next_trace(self):
        reply = self._reply_to(self._trace)
        assert reply["kind"] == "reply", reply
        return json.dumps(reply)

    def _start_call(self, procedure, arguments):
        seq = next(self._ids)
        self._send({"kind": "pull", "seq": seq, "name": procedure, "body": arguments})
        return seq

    def _has_reply_after_nudge(self, seq):
        self._nudge()
        with contextlib.suppress(TimeoutError):
            self.receive(0.02)
        return any(reply.get("seq") == seq for reply in self._replies)

    def _reply_to(self, seq):
        while (reply := self._next_reply()).get("seq") != seq:
            pass  # It belongs to a stream that has been cancelled.
        return reply

    def _decode(self, data):
        frame = json.loads(data)
        if frame["kind"] == "goodbye":
            raise EOFError(frame["body"])
        if frame["kind"] in ("welcome", "reply", "error"):
            self._replies.append(frame)
