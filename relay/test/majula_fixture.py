"""Relays that are nodes of Majula, in memory, and neighbours whose messages a test writes."""

from __future__ import annotations

import json
from itertools import count
from typing import Any

from twisted.internet.defer import maybeDeferred
from twisted.logger import formatEvent, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.majula import Majula
from relay.dialects.majula import frames
from relay.dialects.majula.frames import Frame
from relay.dialects.majula.link import Link
from relay.node.majula.home import Home
from relay.protocols.entrance import Arrival
from relay.protocols.peer import Peer
from relay.protocols.stream import MachineStream
from relay.test.core_fixture import Core
from relay.test.entrance_fixture import CLIENT, Door
from relay.test.fakes import WireTransport

TOKEN = "default_token"
_nonces = count()


def unframed(data: bytes) -> list[Frame]:
    """The messages of whole fragments."""
    found, joined = [], b""
    while data:
        end = 4 + int.from_bytes(data[1:4])
        joined += data[4:end]
        if data[0] == frames.LAST:
            found.append(frames.read(joined))
            joined = b""
        data = data[end:]
    return found


def link_set(*edges: tuple[str, str, int, int]) -> dict[str, Any]:  # Any: JSON
    """``Data`` of a heartbeat, of source, target, cost and version."""
    links: dict[str, Any] = {}  # Any: as above
    for source, target, cost, version in edges:
        links.setdefault(source, {})[target] = {"source": source, "target": target, "cost": cost, "version": version}
    return links


class Relay:
    """A core, a listener and the network on one clock. ``eve``: a client of relay's own protocol."""

    def __init__(self, node: str = "relay", **options: Any) -> None:  # Any: of Majula
        self.options = Majula(node=node, token=TOKEN, **options)
        self.door = Door("majula")
        self.core = Core(Config(majula=self.options), clock=self.door.clock)
        self.door.entrance.gate = self.core.gate
        self.door.entrance.wall = self.core.hub.wall
        self.home = Home(self.options, self.core.hub, self.door.entrance, lambda name: None, maybeDeferred)
        self.network = self.home.network
        self.eve = self.core.guest("eve")

    def nodes(self) -> list[str]:
        """The users that stand for nodes."""
        self.door.turn()
        return sorted(each for each in self.core.hub.realms["default"].users if each.startswith("majula:"))

    def dialled(self) -> WireTransport:
        """A link that it has opened."""
        entrance, transport = self.door.entrance, WireTransport(CLIENT)
        link = Link(entrance, dialled=True)
        entrance.arrive(CLIENT.host)
        peer = Peer(Arrival(entrance, None, CLIENT.host), transport, "tcp", link)
        transport.protocol = MachineStream(entrance, peer, link)
        transport.protocol.makeConnection(transport)
        return transport

    def second(self) -> None:
        """One passes."""
        self.door.clock.pump([0.25] * 4)
        self.network.tick()


class Neighbour:
    """A node at the other end of a link, which says only what the test has it say."""

    def __init__(self, relay: Relay, node: str) -> None:
        self.relay = relay
        self.node = node
        self.transport = relay.door.connect()
        self._numbers = count()
        self._got: list[Frame] = []
        self.write(frames.register(node, TOKEN, int(relay.core.hub.wall()), next(_nonces)))
        if not self.transport.ended:
            self.send(frames.HEARTBEAT, {})

    def write(self, frame: Frame) -> None:
        """Send it as it is."""
        self.transport.feed(frames.write(frame, 4096))
        self.relay.door.turn()

    def send(self, type_: int, data: object, **more: Any) -> Frame:  # Any: fields of Frame
        """Send a message of its own to relay, unless ``more`` says otherwise; ``data`` is text, or becomes JSON."""
        to = "" if type_ in frames.FLOODED else self.relay.options.node
        more = {"source": self.node, "to": to, "route": to, "ttl": 100, "version_seq": next(self._numbers), **more}
        frame = Frame(type_, data if isinstance(data, str) else json.dumps(data), **more)
        self.write(frame)
        return frame

    def take(self, type_: int) -> list[Frame]:
        """What has come of this type since the last time."""
        self.relay.door.turn()
        got = self._got + unframed(self.transport.take())
        self._got = [each for each in got if each.type != type_]
        return [each for each in got if each.type == type_]

    def data(self, type_: int) -> list[Any]:  # Any: JSON
        """The same, their ``Data``."""
        return [json.loads(each.data) for each in self.take(type_)]

    def call(self, provider: str, function: str, params: object = None) -> int:
        """Ask relay; the InvokeId."""
        number = next(_nonces)
        self.send(frames.REQUEST, {"Fun": function, "Params": params}, entity=provider, invoke_id=number)
        return number

    def result(self, provider: str, function: str, params: object = None) -> Any:  # Any: JSON
        """Of a call that is answered at once, or its error."""
        self.call(provider, function, params)
        (answer,) = self.data(frames.RESPONSE)
        return answer["Error"] or answer["Result"]


class Mesh:
    """Relays, linked as ``links`` says: "ab" is a link between the nodes a and b."""

    def __init__(self, *links: str) -> None:
        self.relays = {node: Relay(node) for node in sorted(set("".join(links)))}
        self.wires: dict[str, tuple[WireTransport, WireTransport]] = {
            each: (self.relays[each[0]].dialled(), self.relays[each[1]].door.connect()) for each in links
        }
        self.carry()

    def carry(self) -> None:
        """Bytes go both ways until nobody says anything; that must happen."""
        for _ in range(50):
            for relay in self.relays.values():
                relay.door.turn()
            said = [(to, by.take()) for one, other in self.wires.values() for by, to in ((one, other), (other, one))]
            if not any(data for _, data in said):
                return
            for to, data in said:
                to.feed(data)
        raise AssertionError("messages go round and round")

    def seconds(self, count_: int) -> None:
        """So many pass."""
        for _ in range(count_):
            for relay in self.relays.values():
                relay.second()
            self.carry()

    def cut(self, link: str) -> None:
        """Both ends notice."""
        for each in self.wires.pop(link):
            each.lose()


class MajulaCase(SynchronousTestCase):
    """``relay`` with its client ``eve`` and its neighbour ``n1``. ``logged``: the lines of the log."""

    def setUp(self) -> None:
        self.logged: list[str] = []
        globalLogPublisher.addObserver(self._log)  # type: ignore[arg-type]  # any function is one
        self.addCleanup(globalLogPublisher.removeObserver, self._log)  # type: ignore[arg-type]  # likewise
        self.use()

    def _log(self, event: dict[str, Any]) -> None:  # Any: as the logger has it
        self.logged.append(formatEvent(event))

    def use(self, **options: Any) -> None:  # Any: of Majula
        """A new relay and neighbour."""
        self.relay = Relay(**options)
        self.eve = self.relay.eve
        self.n1 = Neighbour(self.relay, "n1")

    def assert_logged(self, words: str) -> None:
        """A line of the log has them."""
        self.assertTrue(any(words in each for each in self.logged), self.logged)
