"""Nodes that two realms share, under a cap on memory, and the requests that must always succeed."""

import contextlib
import itertools
import sys
import time

import jwt
import yaml

from relay.test.support.access.nodes import Nodes
from relay.test.support.doc_samples import samples
from relay.test.support.neighbours.connection import Connection, frame
from relay.test.support.neighbours.plugin import PLUGIN, ROOM
from relay.test.support.paths import DOCS
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import merged, twistd_command

SECRET = "the secret that signs the tokens of both realms"
MEMORY_BYTES_MAX = 1 << 30
"""The cap on each process's data. It includes the stacks of its threads, which are mostly unused."""
ACTIONS = ("publish", "subscribe", "push", "enqueue", "register", "consume", "presence", "direct")
PERMISSIONS = {action: ["**"] for action in ACTIONS} | {"call": ["**", "$raft.**", "$config.**"]}

SETTINGS = {
    "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": PERMISSIONS}]},
    "handlers": {"plugins": [PLUGIN]},
    "rooms": {"classes": [ROOM]},
    "files": {"free_bytes_min": 0},
    "channels": [{"pattern": "kept.**", "history": {"kind": "durable"}}],
    # The limits of a client keep their defaults. These shared ones are lowered, so that one client fills them sooner.
    "store": {"file_bytes_max": 32 << 20, "channels_max": 2000},
    "queue_limits": {"queues_max": 2000},
    "last_values": {"values_max": 2000, "bytes_max": 8 << 20},
}
SCALED_TO_SETTINGS = {"store": {"realm_bytes_max": 4 << 20}}
"""The values of the checklist that have to shrink with the lowered limits above."""


def checklist_settings():
    """Return the settings that the production checklist recommends for a node with several tenants."""
    (sample,) = (each for each in samples(DOCS / "deployment" / "checklist.md") if each.language == "yaml")
    settings = yaml.safe_load(sample.code)
    assert all(SCALED_TO_SETTINGS[section].keys() <= settings[section].keys() for section in SCALED_TO_SETTINGS)
    return merged(settings, SCALED_TO_SETTINGS)


class NoApplication:
    """These nodes call no HTTP server and no client of the test's."""

    def provide_procedures(self, node):
        pass

    def close(self):
        pass


class Site(Nodes):
    """Started nodes, with a neighbour who has taken a lease before any other client has arrived."""

    def __init__(self, topology, settings):
        super().__init__(NoApplication(), topology, sys.executable)
        self.topology = topology
        self._numbers = itertools.count()
        with_cap = [str(require("prlimit")), f"--data={MEMORY_BYTES_MAX}"]
        for node in self._nodes:
            node.config = merged(merged(node.config, SETTINGS), settings)
            node.config["files"]["directory"] = str(self[0].folder / "files")
            node.inside = lambda command, node=node: [*with_cap, *twistd_command(node.file)]

    def start(self):
        self._restart()
        with contextlib.closing(self.connect("neighbour")) as neighbour:
            self._lease = neighbour.request(frame("pull", "$raft.lease_grant", {"ttl_s": 3600}))["body"]["lease"]

    def connect(self, realm, user="ann"):
        """Log in to the first node, which all clients share."""
        token = jwt.encode({"sub": user, "realm": realm, "exp": time.time() + 3600}, jwt.Key.load(SECRET, "HS256"))
        return Connection(self[0].stream, token)

    def problems(self):
        """Return the messages of the current problems, as an operator sees them."""
        views = self.operate("cluster.status")["views"]
        return [problem["message"] for view in views for problem in view["health"].get("problems", ())]

    def refusals_of_neighbour(self, *other_requests):
        """Log in to another realm, and send its usual requests and an operator's. Return those that fail."""
        requests = [
            frame("subscribe", "news"),
            frame("publish", "news", "hello"),
            frame("pull", "shop.greet", "Ann"),
            frame("pull", "$raft.lease_keep", {"leases": [self._lease]}),
            *other_requests,
        ]
        with contextlib.closing(self.connect("neighbour", f"user{next(self._numbers)}")) as neighbour:
            assert neighbour.greeting["kind"] == "welcome", neighbour.greeting
            answers = [neighbour.request(request) for request in requests]

        self.operate("session.list", "", limit=1)
        assert not any(answer.get("body", {}) == {"lost": [self._lease]} for answer in answers), "the lease has expired"
        return [answer for answer in answers if answer["kind"] == "error"]

    def check(self, holding):
        """Let one client take ``holding``, and raise ``AssertionError`` if the other realm is refused."""
        with self._taken(holding):
            refusals = self.refusals_of_neighbour(holding.same_request)
            assert not refusals, (holding.name, refusals)
            if holding.share_problem:
                wait_until(lambda: holding.share_problem in str(self.problems()), "a problem with the full share")

    def check_with_defaults(self, holding):
        """Like ``check``, but a holding that is known to use up what all share must cause its problem instead."""
        if not holding.problem:
            self.check(holding)
            return
        with self._taken(holding):
            wait_until(lambda: holding.problem in str(self.problems()), f"a problem with {holding.problem}")
            refusals = self.refusals_of_neighbour()
            assert not refusals, (holding.name, refusals)

    @contextlib.contextmanager
    def _taken(self, holding):
        with contextlib.closing(self.connect(holding.name)) as client:
            holding.take(client)
            yield
            client.leave()
