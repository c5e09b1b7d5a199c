"""The messages that the clients of one router have received, in a form that is the same in every run."""

import json
import re

from relay.test.support.samples import wamp_codes as codes

_ELEMENTS = {
    codes.WELCOME: ("WELCOME", "session", "details"),
    codes.ABORT: ("ABORT", "details", "reason"),
    codes.CHALLENGE: ("CHALLENGE", "method", "extra"),
    codes.GOODBYE: ("GOODBYE", "details", "reason"),
    codes.ERROR: ("ERROR", "request_type", "request", "details", "error", "args", "kwargs"),
    codes.PUBLISHED: ("PUBLISHED", "request", "publication"),
    codes.SUBSCRIBED: ("SUBSCRIBED", "request", "subscription"),
    codes.UNSUBSCRIBED: ("UNSUBSCRIBED", "request", "details"),
    codes.EVENT: ("EVENT", "subscription", "publication", "details", "args", "kwargs"),
    codes.RESULT: ("RESULT", "request", "details", "args", "kwargs"),
    codes.REGISTERED: ("REGISTERED", "request", "registration"),
    codes.UNREGISTERED: ("UNREGISTERED", "request", "details"),
    codes.INVOCATION: ("INVOCATION", "invocation", "registration", "details", "args", "kwargs"),
}
_VARYING_KEYS = frozenset(
    (
        *("challenge", "nonce", "scram_server_signature", "invocation", "time_ns", "x_cb_node", "x_cb_pid"),
        *("own_pid", "own_tid", "own_fd", "http_cbtid", "sec-websocket-key", "cookie", "Set-Cookie", "host"),
    )
)
"""The keys whose values are random, or describe a process. Only their type is compared."""
_VARYING_TEXTS = {
    r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z": "<time>",
    r"tcp4:127\.0\.0\.1:[1-9]\d*": "<loopback and port>",
}
_SMALLEST_RANDOM_ID = 100_000


def describe_message(message):
    """Return a WAMP message as ``{type: {name of an element: value}}``."""
    if message is None:
        return {"nothing": True}
    kind, *names = _ELEMENTS[message[0]]
    elements = dict(zip(names, message[1:], strict=False))
    if kind == "CHALLENGE" and elements["method"] == "wampcra":
        extra = dict(elements["extra"])
        extra["signed"] = json.loads(extra.pop("challenge"))
        elements["extra"] = extra
    return {kind: describe_error(elements)}


def describe_error(elements):
    """Gather the explanation of a router's own error under ``text``. An application's error is left as it is."""
    if not elements.get("error", "").startswith("wamp.error."):
        return elements
    others = {name: value for name, value in elements.items() if name not in ("args", "kwargs")}
    return others | {"text": json.dumps([elements.get("args"), elements.get("kwargs")])}


class Transcript:
    """Collects values by case. IDs are replaced by their names, so that a wrong ID is still a difference."""

    def __init__(self):
        self._cases = {}
        self._names = {}

    def name(self, value, name):
        """Give a name to an ID or a generated ``authid``."""
        self._names.setdefault(value, f"<{name}>")

    def add(self, case, value):
        assert case not in self._cases, case
        self._cases[case] = value

    def add_message(self, case, message):
        self.add(case, describe_message(message))

    def add_messages(self, case, messages):
        self.add(case, [describe_message(message) for message in messages])

    def finish(self):
        """Return the values by case."""
        return {case: self._normalize(value) for case, value in self._cases.items()}

    def _normalize(self, value, key=""):
        if isinstance(value, dict):
            return {name: self._normalize(each, name) for name, each in value.items()}
        if isinstance(value, list):
            items = [self._normalize(each) for each in value]
            is_set_of_ids = key in ("exact", "prefix", "wildcard", "ids")
            return sorted(items, key=str) if is_set_of_ids else items
        if value is None or isinstance(value, bool):
            return value
        if key in _VARYING_KEYS:
            return f"<{type(value).__name__}>"
        if value in self._names:
            return self._names[value]
        if isinstance(value, int) and value >= _SMALLEST_RANDOM_ID:
            return "<id>"
        if isinstance(value, str):
            for pattern, name in _VARYING_TEXTS.items():
                value = re.sub(pattern, name, value)
            if key in ("text", "message"):
                value = re.sub(r"\d{5,}", "<id>", value)
        return value
