"""The test of neighbours inside one realm: users of the site that ``relay new`` writes, and its back end."""

import contextlib
import sys
import time
from collections.abc import Callable
from typing import NamedTuple

import jwt
import yaml
from click.testing import CliRunner

from relay.cli.new import new
from relay.config.limits import Limits
from relay.test.support.access.nodes import Nodes, api_key
from relay.test.support.neighbours.connection import Connection, frame
from relay.test.support.neighbours.holdings import GREET, LARGE_TEXT, LONG_MS
from relay.test.support.neighbours.plugin import PLUGIN
from relay.test.support.neighbours.site import SECRET, NoApplication
from relay.test.support.servers.node_process import merged

LOWERED_LIMITS = {
    "store": {"file_bytes_max": 32 << 20, "channels_max": 2000, "user_bytes_max": 2 << 20},
    "queue_limits": {"queues_max": 2000},
    "last_values": {"values_max": 2000},
    "limits": {"channels_max": 1000, "subscriptions_max": 10},  # These keep the proportion of their defaults.
}
"""The shared limits are lowered, so that one user could fill them quickly. The budget's amounts stay as they are."""
DURABLE_ROOMS = {"pattern": "room.kept.*", "history": {"kind": "durable", "age_s_max": "1d"}}
FURTHER_PERMISSIONS = {
    "publish": ["room.**"],
    "subscribe": ["room.**"],
    "presence": ["room.**"],
    "push": ["**"],
    "call": ["**"],
    "register": ["hello.{user}"],
}
"""What a project grants its users as it grows. A new one allows only what its demonstration needs."""
DAY_MS = 86_400_000


def subscriptions(client):
    for session in range(LOWERED_LIMITS["limits"]["channels_max"] // 10):
        other = client.open_another()
        if other.greeting["kind"] != "welcome":
            return
        other.start_all(frame("subscribe", f"room.{session}.{number}") for number in range(10))


def patterns(client):
    sessions = [client.open_another() for _ in range(10)]
    for number, session in enumerate(sessions):
        session.start_all(frame("subscribe", f"room.{number}.{each}.*") for each in range(10))


def calls_to_a_service(client):
    client.start_all([frame("pull", "service.slow", deadline_ms=LONG_MS)] * Limits().pending_pulls_max)


def large_calls_to_a_service(client):
    client.start_all([frame("pull", "service.slow", "x" * 900_000, deadline_ms=LONG_MS)] * 90)


def pushes_to_a_service(client):
    client.start_all([frame("push", "service.slow", "x" * 100_000)] * 800)


def calls_to_a_plugin(client):
    """Drop the user's name in each session, so that the sessions appear to be unrelated."""
    for _ in range(10):
        other = client.open_another()
        other.request(frame("bind", "", {"user": ""}))
        other.start_all([frame("pull", "shop.wait", deadline_ms=LONG_MS)] * 1000)


def one_inbox(client):
    tomorrow_ms = int(time.time() * 1000) + DAY_MS
    for text in ("x" * 10_000, "x"):
        push = frame("push", "note", text, user="bob", level=1, deliver_at=tomorrow_ms)
        client.repeat_until_refused(lambda _, push=push: push)


def inboxes(client):
    client.repeat_until_refused(lambda number: frame("push", "note", 1, user=f"nobody{number}", level=1))


def last_values(client):
    client.repeat_until_refused(lambda number: frame("publish", f"room.{number}", 1, flags=["retained"]))


def histories(client):
    client.repeat_until_refused(lambda number: frame("publish", f"room.kept.{number}", 1))


def stored_bytes(client):
    client.repeat_until_refused(lambda number: frame("publish", f"room.kept.{number % 50}", LARGE_TEXT))


class UserHolding(NamedTuple):
    """One way in which a user takes all that they can.

    Attributes:
        take: Called with the user's ``Connection``.
        limits: The settings of the budget that stop the user.
        blocks_with: A part of the error that others get if there is no budget, or "" if the defaults
            protect them even then.
    """

    take: Callable
    limits: str
    blocks_with: str

    @property
    def name(self):
        """The name of the holding, which is also its user's."""
        return self.take.__name__


STORED_BYTES = UserHolding(stored_bytes, "UserBudget.bytes_per_hour_max", "the store is full")
USER_HOLDINGS = (
    UserHolding(subscriptions, "UserBudget.sessions_max", "limits.channels_max"),
    UserHolding(patterns, "UserBudget.patterns_max", ""),
    UserHolding(calls_to_a_service, "UserBudget.calls_max", "limits.pending_pulls_max"),
    UserHolding(large_calls_to_a_service, "UserBudget.call_bytes_max", "no_provider"),
    UserHolding(pushes_to_a_service, "", "no_provider"),
    UserHolding(calls_to_a_plugin, "", ""),
    UserHolding(one_inbox, "", "the queue is at its limit"),
    UserHolding(inboxes, "UserBudget.names_per_hour_max", "queue_limits.queues_max"),
    UserHolding(last_values, "", "last_values.values_max"),
    UserHolding(histories, "", "store.channels_max"),
    STORED_BYTES,
)


def generate_settings(directory, ports=()):
    """Run ``relay new``, and return its settings, apart from the paths and keys that the test's nodes have.

    Its users get ``FURTHER_PERMISSIONS``. The listeners are included only if there are ``ports`` for them.
    """
    result = CliRunner().invoke(new, [str(directory)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    settings = yaml.safe_load((directory / "relay.yaml").read_text())
    del settings["data"], settings["api"]
    listeners = settings.pop("listeners")
    if ports:
        addresses = [{"address": f"tcp:{port}:interface=127.0.0.1"} for port in ports]
        settings["listeners"] = [listener | address for listener, address in zip(listeners, addresses, strict=True)]
    settings["auth"]["jwt"][0]["secret"] = SECRET
    permissions = settings["auth"]["jwt"][0]["permissions"]
    for action, names in FURTHER_PERMISSIONS.items():
        permissions[action] = [*permissions.get(action, ()), *names]
    return settings


class NewSite(Nodes):
    """A new project's nodes. As a project would, the test adds slow handlers, a service and durable rooms."""

    def __init__(self, topology, has_budget=True):
        super().__init__(NoApplication(), topology, sys.executable)
        for node in self._nodes:
            settings = generate_settings(node.folder)
            settings["handlers"]["plugins"].append(PLUGIN)
            settings["channels"].append(DURABLE_ROOMS)
            del settings["user_budget"]["frame_bytes_max"]  # The other limits must hold for large messages too.
            # The service reads nothing. Only a user's messages may end its session, and not a slow machine.
            settings = merged(settings, {"slow": {"stalled_s_max": 3600}, "timing": {"heartbeat_s": 3600}})
            if not has_budget:
                del settings["user_budget"], settings["limits"]
            node.config = merged(merged(node.config, settings), LOWERED_LIMITS)

    def start(self):
        self._restart()

    def connect(self, user, node=0, **claims):
        """Log in, and return a context manager for the connection."""
        token = jwt.encode({"sub": user, "exp": time.time() + 3600, **claims}, jwt.Key.load(SECRET, "HS256"))
        return contextlib.closing(Connection(self[node].stream, token))

    def check(self, holding):
        """Let one user take ``holding``, and raise ``AssertionError`` if anybody else is refused."""
        refusals = self.refusals_after(holding)
        assert not refusals, (holding.name, refusals)

    def refusals_after(self, holding):
        """Let one user take ``holding``. Return the errors of another user, a worker and the back end."""
        with (
            self.connect("service", node=1, permissions={"register": ["service.*"]}) as service,
            self.connect(holding.name) as client,
        ):
            registered = service.request(frame("register", "service.slow", {"policy": "last"}))
            assert registered["kind"] == "reply", registered
            holding.take(client)
            name = f"after_{holding.name}"
            return [*self._refusals_of_clients(name), *self._refusals_of_back_end(name)]

    def _refusals_of_clients(self, name):
        requests = (
            frame("subscribe", f"room.{name}"),
            frame("subscribe", f"room.{name}.*"),
            frame("publish", "lobby", "hello"),
            frame("publish", f"room.kept.{name}", "hello"),
            frame("push", "note", "x" * 1000, user="bob", level=1),
            frame("push", "note", "hello", user=f"friend_{name}", level=1),
            frame("consume", "$inbox"),
            frame("pull", "service.slow", deadline_ms=200),
            GREET,
        )
        with self.connect(name) as user, self.connect("worker", permissions={"consume": ["*"]}) as worker:
            for request in requests:
                user.request(request)
            worker.request(frame("consume", f"exports_{name}"))
        # The service never answers, so a call that reaches it runs into its deadline.
        return [error for error in (*user.errors, *worker.errors) if error["error_name"] != "deadline"]

    def _refusals_of_back_end(self, name):
        requests = (
            ("enqueue", {"queue": f"mails_{name}", "text": LARGE_TEXT * 10}),
            ("push", {"name": "note", "user": "bob", "text": "x" * 1000, "level": 1}),
            ("push", {"name": "note", "user": f"customer_{name}", "text": "hello", "level": 1}),
            ("publish", {"channel": f"room.{name}", "text": "open", "retained": True}),
        )
        responses = [self.request(self[0], api_key("default"), operation, fields) for operation, fields in requests]
        return [body for status, body in responses if status != 200]
