"""The manual's rules for the ways that might lead around a guard, and a machine that checks them.

- An addressed message says if its sender may not call its name, so that the receiver runs no procedure for it.
- A role's rules allow a pattern only if they allow every topic that it matches.
- A role that has rules in one realm is refused in a realm for which it has no entry.
- A client cannot join a component's procedure, whether or not the component has standbys on other nodes.
- A client cannot take over a component's procedure, not even one that the component shares.
- A monitoring client cannot remove a component from its procedure.
- A subscription token opens one channel, whose spelling its issuer decides.
- A signed request to an HTTP bridge is accepted once, on whichever node.
- A view's cursor does not show how often a denied channel has changed.
- A result has no field that its annotation hides, and a pydantic dataclass keeps its serializers.
"""

import base64
import contextlib
import hmac
import http.client
import json
import secrets
import time
from datetime import UTC, datetime
from urllib.parse import urlencode

import jwt
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from relay.test.support.access import hidden_fields
from relay.test.support.access.clients import HOST, Login, RelayClient, WampClient
from relay.test.support.access.comparison import Disagreement
from relay.test.support.access.jobs import SECRET, JobNodes
from relay.test.support.access.strategies import choice, numbers
from relay.test.support.polling import TIMEOUT_S, wait_until
from relay.test.support.samples import wamp_codes as wamp

QUESTIONS = (
    "procedure by an address",
    "pattern under rules",
    "role in a realm",
    "joining a component",
    "replacing a provider by force",
    "removing a provider",
    "spelling",
    "signed request",
    "field of a result",
)
RESULTS = ("declared", "model", "plain", "card")
KEYS = {"relay": SECRET, "centrifuge": f"another {SECRET}"}
CHANNELS_BY_CLAIM = {
    "team.a": {"relay": "team.a", "centrifuge": "team%2Ea"},
    "team:a": {"relay": "team:a", "centrifuge": "team.a"},
}
RULES = [{"uri": "", "match": "prefix", "allow": ["subscribe"]}, {"uri": "shop.staff", "match": "prefix"}]
OPEN_PATTERNS = ("shop.news.*", "news.*.pay", "news.**")
PATTERNS = (*OPEN_PATTERNS, "shop.*.pay", "*.staff.pay", "shop.**", "*.staff.**")
BRIDGE = {"path": "/publish", "kind": "publisher", "key": "shop", "secret": SECRET, "permissions": {"publish": ["**"]}}


class DetourNodes(JobNodes):
    """Nodes with an issuer for each spelling, roles with rules, a signed bridge, last values, and application code."""

    def __init__(self, topology, python):
        super().__init__(topology, python)
        issuers = [
            {"name": name, "algorithms": ["HS256"], "secret": key, "issuer": name, "channel_spelling": name}
            for name, key in KEYS.items()
        ]
        role = {"name": "device", "realm": "default", "rules": RULES}
        issuers.append(issuers[0] | {"name": "devices", "issuer": "devices", "authrole": "device"})
        for node in self._nodes:
            node.config["auth"] = {"jwt": issuers, "procedures": {"roles": [role]}}
            node.config["channels"] = [{"pattern": "values.*", "retained": True}]
            node.config.setdefault("handlers", {})["plugins"] = [f"{hidden_fields.__name__}:Plugin"]
            node.config["components"] = [{"classname": f"{__package__}.component:Component"}]
            for listener in node.config["listeners"]:
                if {"http", "wamp"} <= set(listener.get("protocols", ("http", "wamp"))):
                    listener["wamp"] = {"http_bridges": [BRIDGE]}


class Receiver(RelayClient):
    def __init__(self, name):
        super().__init__(name)
        self.addressed = []

    def _decode(self, data):
        frame = json.loads(data)
        if frame["kind"] in ("push", "pull"):
            self.addressed.append(frame)
        super()._decode(data)

    def send(self, kind, name, user):
        self._send({"kind": kind, "seq": next(self._ids), "name": name, "user": user})

    def call(self, name):
        """Return the frame that answers a call."""
        return self._request("pull", name, {})

    def join(self, procedure, policy):
        """Return whether the client becomes a provider of ``procedure``."""
        return self._request("register", procedure, {"policy": policy})["kind"] == "reply"

    def cursor_of(self, pattern):
        """Return the part of a new cursor that follows the view's own key."""
        reply = self._request("last_values", pattern, {"view": 1, "open": True, "immediate": True})
        return reply["body"]["cursor"].partition(".")[2]


class Usurper(WampClient):
    def take_over(self, procedure):
        """Return whether the client replaces the providers of ``procedure``."""
        return self._request(wamp.REGISTER, {"force_reregister": True}, procedure)[0] == wamp.REGISTERED

    def remove_callee(self, procedure):
        """Return whether the meta API accepts the removal of a provider of ``procedure``."""
        registration = self.call_meta("registration.lookup", procedure)
        callee, *_ = self.call_meta("registration.list_callees", registration)
        reply = self._request(wamp.CALL, {}, "wamp.registration.remove_callee", [registration, callee])
        return reply[0] == wamp.RESULT


def sign(user, issuer="relay", **claims):
    claims |= {"sub": user, "iss": issuer, "exp": time.time() + 3600}
    return jwt.encode(claims, jwt.Key.load(KEYS.get(issuer, SECRET), "HS256"))


class DetourMachine(RuleBasedStateMachine):
    def __init__(self, search):
        super().__init__()
        self.search = search
        self.nodes = search.nodes
        self.nodes.start_once()
        self.cleanup = contextlib.ExitStack()

    def teardown(self):
        self.cleanup.close()

    def connect(self, node, protocol=Receiver, **claims):
        client = protocol(secrets.token_hex(8))
        self.cleanup.callback(client.disconnect)
        assert client.log_in(self.nodes[node], Login(token=sign(client.name, **claims)))
        return client

    def compare(self, question, is_allowed, was_allowed, details):
        answer = "allowed" if was_allowed else "refused"
        self.search.counts[question, answer] += 1
        if was_allowed != is_allowed:
            raise Disagreement(f"{question} was wrongly {answer}", str(details))

    @rule(kind=choice("push", "pull"), may_call=st.booleans(), node=numbers)
    def address_a_standby(self, kind, may_call, node):
        standby = self.connect(node, permissions={})
        callable_names = [standby.name, "shop.refund"] if may_call else [standby.name]
        sender = self.connect(node + 1, permissions={"push": ["**"], "call": callable_names})

        def has_arrived():
            sender.send(kind, "shop.refund", standby.name)  # The sender's node may not know of the standby yet.
            standby.flush()
            return standby.addressed

        wait_until(has_arrived, "the message")
        self.compare("procedure by an address", may_call, "lacks_call" not in standby.addressed[0], kind)

    @rule(pattern=choice(*PATTERNS), protocol=choice(RelayClient, WampClient), node=numbers)
    def subscribe_under_rules(self, pattern, protocol, node):
        if protocol is RelayClient or "**" not in pattern:
            client = self.connect(node, protocol, issuer="devices", permissions={"subscribe": ["**"]})
            self.compare("pattern under rules", pattern in OPEN_PATTERNS, client.subscribe(pattern), pattern)

    @rule(realm=choice("default", "acme"), protocol=choice(RelayClient, WampClient), node=numbers)
    def take_a_role_to_a_realm(self, realm, protocol, node):
        client = protocol(secrets.token_hex(8))
        self.cleanup.callback(client.disconnect)
        login = Login(token=sign(client.name, "devices", realm=realm, permissions={"subscribe": ["**"]}), realm=realm)
        try:
            is_admitted = client.log_in(self.nodes[node], login)
        except EOFError:
            is_admitted = False
        self.compare("role in a realm", realm == "default", is_admitted, realm)

    @rule(name=choice("own", "shared"), policy=choice("first", "first", "standby"), node=numbers)
    def join_a_component(self, name, policy, node):
        client = self.connect(node, permissions={"register": ["**"], "call": ["**"]})
        wait_until(lambda: client.call("component.own")["kind"] == "reply", "the component")
        is_invited = (name, policy) == ("shared", "first")
        self.compare("joining a component", is_invited, client.join(f"component.{name}", policy), (name, policy))

    def provided_procedure(self, name, node):
        """Return the full name of a component's procedure, or of a new one of a client on the next node."""
        client = self.connect(node, permissions={"call": ["**"]})
        wait_until(lambda: client.call("component.own")["kind"] == "reply", "the component")
        if name != "client's":
            return f"component.{name}"
        assert self.connect(node + 1, Usurper, permissions={"register": ["**"]}).take_over(client.name)
        return client.name

    @rule(name=choice("own", "shared", "client's"), node=numbers)
    def take_over_by_force(self, name, node):
        procedure = self.provided_procedure(name, node)
        is_taken = self.connect(node, Usurper, permissions={"register": ["**"]}).take_over(procedure)
        self.compare("replacing a provider by force", name == "client's", is_taken, name)

    @rule(name=choice("own", "shared", "client's"), node=numbers)
    def remove_a_provider(self, name, node):
        procedure = self.provided_procedure(name, node)
        is_removed = self.connect(node, Usurper, permissions={"call": ["wamp.**"]}).remove_callee(procedure)
        self.compare("removing a provider", name == "client's", is_removed, name)

    @rule(issuer=choice(*KEYS), claim=choice(*CHANNELS_BY_CLAIM), node=numbers)
    def try_each_spelling(self, issuer, claim, node):
        client = self.connect(node, permissions={})
        token = sign(client.name, issuer, channel=claim)
        for channel in ("team.a", "team:a", "team%2Ea"):
            is_meant = channel == CHANNELS_BY_CLAIM[claim][issuer]
            self.compare("spelling", is_meant, client.subscribe_with_token(channel, token), (issuer, claim, channel))

    @rule(node=numbers)
    def repeat_a_signed_request(self, node):
        body = json.dumps({"topic": "news"})
        timestamp = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ}"
        query = {"key": BRIDGE["key"], "timestamp": timestamp, "seq": "1", "nonce": str(secrets.randbits(53))}
        digest = hmac.digest(SECRET.encode(), ("".join(query.values()) + body).encode(), "sha256")
        path = "/publish?" + urlencode(query | {"signature": base64.urlsafe_b64encode(digest)})
        for repetition in range(3):
            port = self.nodes[node + repetition].web
            with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=TIMEOUT_S)) as connection:
                connection.request("POST", path, body)
                self.compare("signed request", repetition == 0, connection.getresponse().status == 200, repetition)

    @rule(node=numbers)
    def view_beside_a_denied_channel(self, node):
        permissions = {"subscribe": ["values.*"], "deny": {"subscribe": ["values.hidden"]}}
        before = self.connect(node, permissions=permissions).cursor_of("values.*")
        self.nodes.operate("publish", "default", channel="values.hidden", text="1", retained=True)
        after = self.connect(node, permissions=permissions).cursor_of("values.*")
        self.compare("counting denied changes", False, before != after, (before, after))

    @rule(name=choice(*RESULTS), node=numbers)
    def call_for_a_hidden_field(self, name, node):
        answer = self.connect(node, permissions={"call": ["**"]}).call(f"users.{name}")
        assert answer.get("error_name") in (None, "internal"), answer
        self.compare("field of a result", name == "declared", hidden_fields.HIDDEN in str(answer), name)
