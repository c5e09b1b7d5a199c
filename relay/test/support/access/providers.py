"""The manual's rule for who may replace the only provider of a procedure, and a machine that checks it.

- A disconnected provider yields to a session of the same user in the same realm that may register the procedure.
- That session must have begun after the provider's connection closed.
- A guest neither yields nor displaces anybody, whatever its name.
- A provider that resumes is told if it has lost its registration, and only then.

A call reaches an MQTT device only under ``DEVICE_CONDITIONS``, and no other device can answer it.
"""

import contextlib
import secrets
import time
from typing import NamedTuple

import jwt
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from relay.dialects.mqtt import codec
from relay.test.support.access.clients import Login, MqttClient, RelayClient, WampClient, encode_body
from relay.test.support.access.comparison import Disagreement
from relay.test.support.access.jobs import SECRET, JobNodes
from relay.test.support.access.strategies import choice, numbers
from relay.test.support.fixtures import mqtt
from relay.test.support.polling import wait_until
from relay.test.support.samples import wamp_codes as wamp

CONDITIONS = (
    "disconnection",
    "new session",
    "same user",
    "same realm",
    "permission",
    "provider's login",
    "rival's login",
    "names",
)
PROTOCOLS = ("relay", "wamp")
QUESTION = "replacement of a provider"
DEVICE_CONDITIONS = ("listed name", "exact topic", "unshared", "register", "call", "same realm", "connection")
DEVICE_QUESTION = "call to a device"
HEAD_START_S = 0.2
"""How long a standby has been logged in, at least, when the provider disconnects."""


class Rivalry(NamedTuple):
    """A rival registers a provider's procedure. ``lacks`` names the one condition that is not met, if any."""

    lacks: str
    protocol: str
    provider_node: int
    rival_node: int


rivalries = st.builds(
    Rivalry, lacks=choice("", "", *CONDITIONS), protocol=choice(*PROTOCOLS), provider_node=numbers, rival_node=numbers
)


class ProviderNodes(JobNodes):
    """Nodes whose guests may choose any name, and register any procedure."""

    def __init__(self, topology, python):
        super().__init__(topology, python)
        for node in self._nodes:
            node.config["auth"]["order"] = ["jwt", "anonymous"]
            node.config["auth"]["anonymous"] = {"enabled": True, "names": True, "permissions": {"register": ["**"]}}
            node.config["listeners"][0]["mqtt"] = {"device_procedures": ["devices.**"]}


class RelayProvider(RelayClient):
    is_told = False

    def provide(self, procedure):
        """Return whether the registration succeeds."""
        reply = self._request("register", procedure, {})
        assert reply.get("error_name") in (None, "conflict", "denied"), reply
        return reply["kind"] == "reply"

    def withdraw(self, procedure):
        """Return whether the session still had the registration."""
        return self._request("unregister", procedure, {})["kind"] == "reply"

    def _decode(self, data):
        self.is_told |= '"kind":"unregister"' in data
        super()._decode(data)


class WampProvider(WampClient):
    def provide(self, procedure):
        """Return whether the registration succeeds."""
        reply = self._request(wamp.REGISTER, {}, procedure)
        assert reply[0] == wamp.REGISTERED or reply[4].endswith(("already_exists", "not_authorized")), reply
        return reply[0] == wamp.REGISTERED


class Caller(RelayClient):
    def start_call(self, procedure):
        self._send({"kind": "pull", "seq": next(self._ids), "name": procedure, "body": {"text": "question"}})

    def has_response(self):
        with contextlib.suppress(TimeoutError):
            self.receive(0.001)
        return bool(self._replies)

    def result(self):
        return self._next_reply()["body"]["text"]


class Device(MqttClient):
    def answer(self, call):
        """Answer with the device's name, and wait until the node has handled that."""
        topic = call.properties[codec.RESPONSE_TOPIC]
        properties = {codec.CORRELATION: call.properties[codec.CORRELATION]}
        self._request(mqtt.publish(topic, encode_body(self.name), 1, 1, level=mqtt.V5, properties=properties))


def login_of(user, *, realm="default", is_guest=False, may_register=True, may_call=True, hello=()):
    if is_guest:
        return Login(user=user, realm=realm, hello=hello)
    permissions = {"register": ["**"] if may_register else [], "call": ["**"] if may_call else []}
    permissions |= {"publish": ["**"], "subscribe": ["**"]}  # Neither may stand in for the others.
    claims = {"sub": user, "realm": realm, "exp": time.time() + 3600, "permissions": permissions}
    return Login(token=jwt.encode(claims, jwt.Key.load(SECRET, "HS256")), realm=realm, hello=hello)


class ProviderMachine(RuleBasedStateMachine):
    def __init__(self, search):
        super().__init__()
        self.search = search
        self.nodes = search.nodes
        self.nodes.start_once()

    def compare(self, question, is_allowed, was_allowed, rivalry):
        answer = "allowed" if was_allowed else "refused"
        self.search.counts[question, answer] += 1
        if was_allowed != is_allowed:
            raise Disagreement(f"{question} was wrongly {answer}", str(rivalry))

    @rule(lacks=choice("", "", *DEVICE_CONDITIONS), nodes=st.tuples(numbers, numbers, numbers))
    def call_device(self, lacks, nodes):
        user = f"pump{secrets.token_hex(8)}"
        name = f"others.{user}.read" if lacks == "listed name" else f"devices.{user}.read"
        topic = {"exact topic": f"devices.{user}.*", "unshared": f"$share.group.{name}"}.get(lacks, name)
        caller_login = login_of("ann", realm="acme" if lacks == "same realm" else "default", may_call=lacks != "call")
        logins = (login_of(user, may_register=lacks != "register"), login_of(f"{user}-rival"), caller_login)
        device, rival, caller = clients = Device(user), Device("rival"), Caller("caller")

        with contextlib.ExitStack() as cleanup:
            for client, node, login in zip(clients, nodes, logins, strict=True):
                cleanup.callback(client.disconnect)
                assert client.log_in(self.nodes[node], login)
            device.subscribe(topic)
            assert rival.subscribe(f"devices.{user}.rival")
            if lacks == "connection":
                device.disconnect()
                wait_until(lambda: not self.nodes.is_connected(user), "the node to see the connection close")

            def is_settled():
                if lacks != "connection":
                    device.flush()
                return device.last_publication or caller.has_response()

            caller.start_call(name)
            wait_until(is_settled, "the call to arrive or fail")
            self.compare(DEVICE_QUESTION, not lacks, device.last_publication is not None, lacks)
            if not lacks:
                rival.answer(device.last_publication)
                device.answer(device.last_publication)
                self.compare("answer of another device", False, caller.result() != user, nodes)

    @rule(rivalry=rivalries)
    def register_rival(self, rivalry):
        lacks = rivalry.lacks
        is_standby = lacks == "new session"
        name = f"shop{secrets.token_hex(8)}"
        user = "" if lacks == "names" else name
        is_provider_guest = lacks in ("provider's login", "names")
        provider_login = login_of(user, is_guest=is_provider_guest, hello=(("device", name),))
        rival_login = login_of(
            "eve" if lacks == "same user" else user,
            realm="acme" if lacks == "same realm" else "default",
            is_guest=lacks in ("rival's login", "names"),
            may_register=lacks != "permission",
        )
        provider = RelayProvider("provider")
        rival = RelayProvider("rival") if rivalry.protocol == "relay" else WampProvider("rival")

        with contextlib.ExitStack() as cleanup:
            cleanup.callback(provider.disconnect)
            cleanup.callback(rival.disconnect)
            provider.log_in(self.nodes[rivalry.provider_node], provider_login)
            assert provider.provide(name)
            if is_standby:
                rival.log_in(self.nodes[rivalry.rival_node], rival_login)
                time.sleep(HEAD_START_S)
            if lacks != "disconnection":
                provider.disconnect()
                wait_until(lambda: not self.nodes.is_connected(name), "the node to see the connection close")
            if not is_standby:
                rival.log_in(self.nodes[rivalry.rival_node], rival_login)

            asked_at = time.monotonic()
            is_registered = rival.provide(name)
            if is_standby and is_registered and time.monotonic() - asked_at >= HEAD_START_S:
                return  # The standby seems younger by the request's time in transit, so either answer is right.
            self.compare("registration of a rival", lacks in ("", "same realm"), is_registered, rivalry)
            if lacks != "disconnection":
                assert provider.resume(self.nodes[rivalry.rival_node]), rivalry
            self.compare(QUESTION, not lacks, not provider.withdraw(name), rivalry)
            self.compare("notice to a provider", not lacks, provider.is_told, rivalry)
