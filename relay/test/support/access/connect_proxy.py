"""The part of the model for the channels that a connect proxy in Centrifugo's format lists (http-hooks.md).

Its users lack the permission ``subscribe``, so only that list lets them read a channel. It also gives recovery and
join events, each only with its permission.
"""

import contextlib
from itertools import product

from hypothesis.stateful import RuleBasedStateMachine, rule

from relay.test.support.access.application import ApplicationServer, login_with, token_key
from relay.test.support.access.clients import CentrifugeClient, Login
from relay.test.support.access.comparison import Disagreement, serial_numbers
from relay.test.support.access.model import Credential, any_covers
from relay.test.support.access.nodes import Nodes
from relay.test.support.access.sites.strategies import section
from relay.test.support.access.strategies import choice
from relay.test.support.polling import TIMEOUT_S, WaitTimeout, wait_until

CHANNELS = ("news", "staff")
VISITOR_PERMISSIONS = {"subscribe": ["**"], "publish": ["**"]}

_lists = choice(None, ["**"], ["news"], [])
proxies = section(permissions=section(history=_lists, presence=_lists))


def settings_of(proxy, url):
    auth = {
        "order": ["jwt", "http"],
        "jwt": [{"algorithms": ["HS256"], "secret": token_key(0), "permissions": VISITOR_PERMISSIONS}],
        "http": [{"url": url, "format": "centrifugo", "timeout_s": TIMEOUT_S, **proxy}],
    }
    return {"auth": auth}


def access_to_listed_channel(proxy, channel):
    """Return what a client gets from a channel that the proxy has listed."""
    granted = {"publication"}
    permissions = proxy["permissions"]
    # The proxy's list replaces the permission ``subscribe``, which decides if ``history`` is absent.
    if any_covers(permissions.get("history", [channel]), channel):
        granted.add("recovery")
    if any_covers(permissions.get("presence", []), channel):
        granted.add("join")
    return granted


class ConnectProxy(ApplicationServer):
    """Answers every connect request with ``result``."""

    result = None

    def respond(self, path, request, headers):
        return {"result": self.result}

    def provide_procedures(self, node):
        pass


class RecoveringClient(CentrifugeClient):
    def position(self, channel):
        """Return the epoch and the offset of a channel's latest publication."""
        self._send({"id": next(self._ids), "history": {"channel": channel}})
        history = self._next_reply()["history"]
        return {"epoch": history["epoch"], "offset": history.get("offset", 0)}

    def recover(self, node, positions):
        """Log in without a token, and ask for everything after these positions."""
        self._connect(node, "/connection/websocket", None, Login())
        subs = {channel: {"recover": True, **position} for channel, position in positions.items()}
        return self._is_allowed("connect", subs=subs)


class ProxyNodes(Nodes):
    """A single node whose Centrifuge clients get join events without asking, if they are permitted to."""

    def __init__(self, topology, python):
        super().__init__(ConnectProxy(), topology, python)
        self._is_started = False
        self[0].config["listeners"][0]["centrifuge"] = {"namespaces": [{"name": "", "force_join_leave": True}]}

    def configure(self, proxy):
        self[0].config |= settings_of(proxy, self.application.url)
        if self._is_started:
            self._reload()
        else:
            self._restart()
            self._is_started = True


class ProxyMachine(RuleBasedStateMachine):
    def __init__(self, search):
        super().__init__()
        self.search = search
        self.nodes = search.nodes

    @rule(
        proxy=proxies,
        listed=choice(CHANNELS, ("news",), ("staff",)),
        field=choice("channels", "subs"),
    )
    def connect(self, proxy, listed, field):
        self.nodes.configure(proxy)
        channels = listed if field == "channels" else {channel: {} for channel in listed}
        self.nodes.application.result = {"user": "ann", field: channels}
        expected = {(what, channel) for channel in listed for what in access_to_listed_channel(proxy, channel)}
        received = self.observe(expected)

        for what, channel in product(("publication", "recovery", "join"), CHANNELS):
            question = f"{what} through a connect proxy"
            answer = "allowed" if (what, channel) in received else "refused"
            self.search.counts[question, answer] += 1
            if (what, channel) in expected ^ received:
                situation = f"in {channel}, with {field} {listed} and {proxy}"
                raise Disagreement(f"a {question} was wrongly {answer}", situation)

    def observe(self, expected):
        """Let a visitor publish before a client connects, then join and publish again. Return what the client gets."""
        node = self.nodes[0]
        client = RecoveringClient("ann")
        visitor = RecoveringClient(f"visitor-{next(serial_numbers)}")
        missed = f"missed from {visitor.name}"
        live = f"live from {visitor.name}"
        meanings = {missed: "recovery", visitor.name: "join", live: "publication"}

        def received():
            client.flush()
            return {(meanings[each.text], each.channel) for each in client.deliveries if each.text in meanings}

        try:
            assert visitor.log_in(node, login_with(Credential("token", visitor.name)))
            positions = {channel: visitor.position(channel) for channel in CHANNELS}
            for channel in CHANNELS:
                assert visitor.publish(channel, missed)
            assert client.recover(node, positions)
            for channel in CHANNELS:
                assert visitor.subscribe(channel)
                assert visitor.publish(channel, live)
            with contextlib.suppress(WaitTimeout):  # The caller reports what is missing.
                wait_until(lambda: expected <= received(), timeout_s=self.search.patience_s)
            return received()
        finally:
            client.disconnect()
            visitor.disconnect()
