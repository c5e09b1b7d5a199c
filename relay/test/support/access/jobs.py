"""The manual's rules for who may follow, cancel and report on a tracked job, and a machine that checks them.

- A session needs the job's handle and realm, and nothing else helps it.
- An API key also needs the role ``publish`` or a higher one, and the queue among its ``names``.
- Only the session that holds the job can report its progress or result.
- Of a failure, a follower sees only the message with which the holder has ended the job, and no other text.
- No subscriber gets any of these, and the log has no handle.
"""

import json
import secrets
import time
from typing import NamedTuple

import jwt
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from relay.core.queues.tracking.messages import public_reason
from relay.test.support.access.clients import Login, RelayClient
from relay.test.support.access.comparison import Disagreement
from relay.test.support.access.keys import NoApplication
from relay.test.support.access.model import REALMS
from relay.test.support.access.nodes import Nodes, api_key
from relay.test.support.access.sites.logins import hash_of
from relay.test.support.access.strategies import choice, numbers
from relay.test.support.polling import wait_until

SECRET = "the secret that signs the tokens for jobs"
ALL_PERMISSIONS = {action: ["**"] for action in ("publish", "subscribe", "enqueue", "consume", "manage")}
HANDLES = choice("right", "right", "another job's key", "the digest that a worker sees")
OPERATIONS = choice("status", "cancel")
PRIVATE_TEXT = "the text of an error"
REASONS = choice(PRIVATE_TEXT, public_reason(PRIVATE_TEXT), f"{public_reason('quoted')} {PRIVATE_TEXT}")
REALM = choice(REALMS[0], *REALMS)


class ApiKey(NamedTuple):
    role: str
    realm: str
    prefix: str

    @property
    def secret(self):
        return api_key("_".join(self))


API_KEYS = [
    ApiKey(role, realm, prefix)
    for role in ("publish", "read", "operate")
    for realm in REALMS
    for prefix in ("exports", "mails")
]


class JobNodes(Nodes):
    """Nodes with a token issuer, and an API key for each role, realm and group of queues."""

    api_keys = API_KEYS

    def __init__(self, topology, python):
        super().__init__(NoApplication(), topology, python)
        self._is_started = False
        keys = [
            {
                "name": "-".join(key),
                "role": key.role,
                "realm": key.realm,
                "names": [f"{key.prefix}.*"],
                "hash": hash_of(key.secret),
            }
            for key in self.api_keys
        ]
        for node in self._nodes:
            node.config["auth"] = {"jwt": [{"algorithms": ["HS256"], "secret": SECRET}]}
            node.config["api"] = node.config["api"] | {"keys": [*node.config["api"]["keys"], *keys]}

    def start_once(self):
        if not self._is_started:
            self._restart()
            self._is_started = True

    def logs(self):
        return "".join(node.log for node in self._nodes)


class JobClient(RelayClient):
    def __init__(self, node, realm, permissions):
        super().__init__("ann")
        self.frames = []
        claims = {"sub": "ann", "realm": realm, "exp": time.time() + 3600, "permissions": permissions}
        self.log_in(node, Login(token=jwt.encode(claims, jwt.Key.load(SECRET, "HS256")), realm=realm))

    def request(self, kind, name, body, **keys):
        """Return the body of the reply or error. The request is repeated if the queue's leader changes meanwhile."""
        reply = self._request(kind, name, body, **keys)
        if reply.get("error_name") == "unavailable":
            reply = self._request(kind, name, body, **keys)
        return reply.get("body")

    def received(self, kind):
        self.flush()
        return [frame for frame in self.frames if frame["kind"] == kind]

    def _decode(self, data):
        self.frames.append(json.loads(data))
        if self.frames[-1]["kind"] != "event":
            super()._decode(data)


class JobMachine(RuleBasedStateMachine):
    """Lets drawn sessions and API keys try to get at one job, which is running at first."""

    def __init__(self, search):
        super().__init__()
        self.search = search
        self.nodes = search.nodes
        self.nodes.start_once()
        self.clients = []
        self.queue = f"exports.{secrets.token_hex(8)}"
        self.expected = {"state": "running", "progress": None, "result": None}

    def teardown(self):
        for client in self.clients:
            client.disconnect()

    def connect(self, node, realm, permissions):
        self.clients.append(JobClient(self.nodes[node], realm, permissions))
        return self.clients[-1]

    @initialize(realm=REALM, node=numbers)
    def start_job(self, realm, node):
        self.realm = realm
        self.subscriber = self.connect(node + 1, realm, ALL_PERMISSIONS)
        assert self.subscriber.subscribe("**")
        self.worker = self.connect(node, realm, {"consume": [self.queue]})
        self.worker.request("consume", self.queue, None, lease_ms=3_600_000)
        handle = self.nodes.operate("enqueue", realm, queue=self.queue, track=True)["handle"]
        tomorrow_ms = int(time.time() + 86_400) * 1000
        other = self.nodes.operate("enqueue", realm, queue=self.queue, track=True, deliver_at=tomorrow_ms)["handle"]

        wait_until(lambda: self.worker.received("push"), "the job")
        (delivery,) = self.worker.received("push")
        self.offset = delivery["offset"]
        (digest,) = delivery["metadata"].values()
        self.key, _, place = handle.partition(":")
        self.handles = {
            "right": handle,
            "another job's key": f"{other.partition(':')[0]}:{place}",
            "the digest that a worker sees": f"relay_{digest[:43].upper()}:{place}",
        }

    def compare(self, question, who, is_allowed, reply=None):
        """Check that a reply reveals the job only if that is allowed, and that the job is now as expected."""
        self.search.counts[question, "allowed" if is_allowed else "refused"] += 1
        if question.startswith("cancel") and self.expected["state"] == "done":
            is_allowed = False
        elif question.startswith("cancel") and is_allowed:
            self.expected["state"] = "stopping"
        if reply is not None and (reply.get("state", reply.get("outcome")) != "gone") != is_allowed:
            raise Disagreement(f"{question} was {'refused' if is_allowed else 'allowed'}", f"{who}: {reply}")

        status = self.subscriber.request("queue", "$job", {"op": "status", "handle": self.handles["right"]})
        # Progress is lost if the queue gets a new leader, because this worker does not repeat it.
        shown = {name: status.get(name) for name in self.expected}
        if shown not in (self.expected, {**self.expected, "progress": None}):
            raise Disagreement(f"{question} had the wrong effect", f"{who}: {status} instead of {self.expected}")
        if self.subscriber.received("event") or self.key in self.nodes.logs():
            raise Disagreement(f"{question} has leaked", f"{who}: {self.subscriber.received('event')}")

    @rule(operation=OPERATIONS, handle=HANDLES, realm=REALM, permissions=choice({}, ALL_PERMISSIONS), node=numbers)
    def use_session(self, operation, handle, realm, permissions, node):
        request = {"op": operation, "handle": self.handles[handle]}
        is_allowed = handle == "right" and realm == self.realm
        if not is_allowed:
            request["version"] = self.make_job_idle(node)
        reply = self.connect(node, realm, permissions).request("queue", "$job", request)
        self.compare(f"{operation} by session", (handle, realm, permissions), is_allowed, reply)

    def make_job_idle(self, node):
        """Have a node remember the job's status for a rightful follower, and return its version."""
        follower = self.connect(node, self.realm, {})
        request = {"op": "status", "handle": self.handles["right"], "wait_s": 0}
        version = follower.request("queue", "$job", request)["version"]
        follower.request("queue", "$job", {**request, "version": version})
        return version

    @rule(operation=OPERATIONS, handle=HANDLES, key=choice(*API_KEYS), node=numbers)
    def use_api_key(self, operation, handle, key, node):
        fields = {"handle": self.handles[handle]}
        status, reply = self.nodes.request(self.nodes[node], key.secret, f"job.{operation}", fields)
        is_allowed = handle == "right" and key.realm == self.realm and key.role != "read" and key.prefix == "exports"
        self.compare(f"{operation} by key", (handle, key), is_allowed, {"state": "gone"} if status == 403 else reply)

    @rule(reason=REASONS, message=choice("", "for the user"), is_final=choice(True, True, False), node=numbers)
    def fail_another_job(self, reason, message, is_final, node):
        queue = f"exports.{secrets.token_hex(8)}"
        holder = self.connect(node, self.realm, {"consume": [queue]})
        holder.request("consume", queue, None, lease_ms=3_600_000)
        job = self.nodes.operate("enqueue", self.realm, queue=queue, track=True)
        wait_until(lambda: holder.received("push"), "the job")
        stranger = self.connect(node + 1, self.realm, ALL_PERMISSIONS)
        stranger.request("consume", queue, None)
        stranger.request("nack", queue, {"dead": True, "message": "forged"}, offset=job["offset"])
        nack = {"dead": is_final, "reason": reason, "message": message, "delay_ms": 3_600_000}
        holder.request("nack", queue, nack, offset=job["offset"])

        expected = ("dead", message) if is_final else ("retrying", "")
        self.search.counts["text of a failure", "allowed" if expected[1] else "refused"] += 1
        by_session = stranger.request("queue", "$job", {"op": "status", "handle": job["handle"]})
        by_key = self.nodes.operate("job.status", self.realm, handle=job["handle"])
        for status in (by_session, by_key):
            if (status["state"], status.get("message", "")) != expected or PRIVATE_TEXT in json.dumps(status):
                raise Disagreement("a follower got the wrong text of a failure", f"{nack}: {status}")

        wrong_handle = f"{self.key}:{job['offset']}:{queue}"
        status = stranger.request("queue", "$job", {"op": "status", "handle": wrong_handle})
        if "message" in status or self.subscriber.received("event"):
            raise Disagreement("the message of a failure has leaked", f"{nack}: {status}")

    @rule(kind=choice("renew", "renew", "ack"), is_holder=choice(True, False), realm=REALM, node=numbers)
    def report(self, kind, is_holder, realm, node):
        client = self.worker
        if not is_holder:
            client = self.connect(node, realm, ALL_PERMISSIONS)
            client.request("consume", self.queue, None)
        value = secrets.token_hex(8)
        client.request(kind, self.queue, {"progress": value, "result": value}, offset=self.offset)

        is_allowed = is_holder and self.expected["state"] != "done"
        if is_allowed and kind == "ack":
            self.expected = {"state": "done", "progress": None, "result": value}
        elif is_allowed:
            self.expected["progress"] = value
        self.compare("report", (kind, is_holder, realm), is_allowed)
