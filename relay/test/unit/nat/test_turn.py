"""Tests for the TURN server without I/O. No packet is sent, whatever address a test uses."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Listener
from relay.config.direct import Direct, Turn
from relay.nat.ice import stun
from relay.nat.ice.binding import AlternateAddresses, answer_at
from relay.nat.ice.stun import HostPort, StunMessage
from relay.nat.ice.turn import accounts
from relay.nat.ice.turn.allocation import Allocation
from relay.nat.ice.turn.peer_policy import PeerPolicy
from relay.node.checks.config import problems
from relay.test.support.fixtures.turn import ALSO_OWN, OWN, SECRET, World, _ids
from relay.test.support.strategies import runs

PEER = ("93.184.1.1", 5000)
UDP = {stun.REQUESTED_TRANSPORT: 17}


class User:
    """A client that has been given a nonce."""

    def __init__(self, world: World, name: str = "ann", realm: str = "default") -> None:
        self.world = world
        self.place = ("93.184.2.2", 2000 + next(_ids) % 60_000)
        self.username, self.password = world.server.credentials(realm, name)
        self.nonce = ""
        self.nonce = self.ask(stun.ALLOCATE, UDP)[stun.NONCE]

    @property
    def allocation(self) -> Allocation:
        return self.world.allocations[self.place]

    def ask(self, method: int, wishes: dict[int, Any], transaction: bytes = b"") -> dict[int, Any]:
        """The answer's attributes; one that is no error has to be signed."""
        key = hashlib.md5(f"{self.username}:relay:{self.password}".encode()).digest() if self.nonce else b""
        proof = {stun.USERNAME: self.username, stun.REALM: "relay", stun.NONCE: self.nonce} if key else {}
        asked = StunMessage(method, stun.REQUEST, transaction or next(_ids).to_bytes(12), wishes | proof)
        self.world.server.receive(self.world, stun.encode(asked, key), self.place)
        datagram = self.world.got.pop()[0]
        answer = stun.decode(datagram)
        assert answer.kind == stun.ERROR or stun.is_signed(datagram, answer, key)
        return answer.attributes

    def code(self, method: int, wishes: dict[int, Any]) -> int:
        """0 for a success."""
        return int(self.ask(method, wishes).get(stun.ERROR_CODE, (0,))[0])

    def allocate(self) -> int:
        return self.code(stun.ALLOCATE, UDP)

    def permit(self, *hosts: str) -> int:
        return self.code(stun.CREATE_PERMISSION, {stun.XOR_PEER_ADDRESS: [(host, 1) for host in hosts]})

    def bind(self, peer: HostPort, number: int = 0x4000) -> int:
        return self.code(stun.CHANNEL_BIND, {stun.CHANNEL_NUMBER: number, stun.XOR_PEER_ADDRESS: [peer]})

    def send(self, peer: HostPort, data: bytes) -> None:
        told = StunMessage(stun.SEND, stun.INDICATION, bytes(12), {stun.XOR_PEER_ADDRESS: [peer], stun.DATA: data})
        self.world.server.receive(self.world, stun.encode(told), self.place)

    def sent(self) -> list[tuple[bytes, HostPort]]:
        """What has left its relayed port."""
        return self.world.ports[self.allocation.relayed[1]].sent


def allocated(world: World, name: str = "ann", realm: str = "default") -> User:
    """A user with an allocation."""
    user = User(world, name, realm)
    assert user.allocate() == 0
    return user


class RelayingTests(SynchronousTestCase):
    """The way of packets, and how long it lasts."""

    def setUp(self):
        self.world = World()
        self.ann = allocated(self.world)

    def test_relaying_needs_permission(self):
        """In both directions; with one, Send leaves and what comes is a Data indication."""
        for _ in range(2):
            self.ann.send(PEER, b"out")
            self.ann.allocation.from_peers([(b"in", PEER)])
            self.assertEqual(self.ann.permit(PEER[0]), 0)
        self.assertEqual(self.ann.sent(), [(b"out", PEER)])
        ((datagram, _),) = self.world.got
        self.assertEqual(stun.decode(datagram).attributes, {stun.XOR_PEER_ADDRESS: [PEER], stun.DATA: b"in"})

    def test_channel_data_is_validated(self):
        """Padding is no data; another number, or a length that lies, is dropped; number and peer stay a pair."""
        self.assertEqual(self.ann.bind(PEER), 0)
        self.ann.allocation.channel_data([b"\x40\x00\x00\x01x\0\0\0", b"\x40\x01\x00\x01y", b"\x40\x00\x00\x09z"])
        self.ann.allocation.from_peers([(b"in", PEER)])
        self.assertEqual((self.ann.sent(), self.world.got), ([(b"x", PEER)], [(b"\x40\x00\x00\x02in", self.ann.place)]))
        others = [self.ann.bind(PEER, 0x4001), self.ann.bind((PEER[0], 1)), self.ann.bind((PEER[0], 1), 0x3FFF)]
        self.assertEqual(others, [400] * 3)

    def test_batched_datagrams_reach_their_channels_peers(self):
        """Each datagram of a batch goes to the peer of its own channel."""
        other = (PEER[0], 1)
        self.assertEqual((self.ann.bind(PEER), self.ann.bind(other, 0x4001)), (0, 0))
        self.ann.allocation.channel_data([bytes((0x40, number, 0, 1, at)) for at, number in enumerate((0, 0, 1, 0))])
        self.assertEqual(self.ann.sent(), [(b"\0", PEER), (b"\1", PEER), (b"\2", other), (b"\3", PEER)])

    def test_permissions_channels_and_allocations_expire(self):
        """A permission after 300 s, a channel after 600, an allocation when it is not refreshed."""
        self.ann.bind(PEER)
        self.assertEqual(self.ann.ask(stun.REFRESH, {stun.LIFETIME: 99_999})[stun.LIFETIME], 3600)
        there = []
        for seconds in (299, 1, 300):
            self.world.wait(seconds)
            there.append((len(self.ann.allocation.permissions), len(self.ann.allocation.channels)))
        self.world.wait(3000)
        self.assertEqual((there, self.world.ports, self.world.allocations), ([(1, 1), (0, 1), (0, 0)], {}, {}))

    def test_allocation_outlives_its_credentials(self):
        """With a new nonce, up to ``allocation_s_max``; they make no other."""
        world = World(credentials_s=10, allocation_s_max=5000)
        ann = allocated(world)
        ann.ask(stun.REFRESH, {stun.LIFETIME: 3600})
        world.wait(3000)
        ann.ask(stun.REFRESH, {stun.LIFETIME: 3600})
        world.wait(1000)
        stale = ann.ask(stun.REFRESH, {})
        ann.nonce = stale[stun.NONCE]
        self.assertEqual(
            (stale[stun.ERROR_CODE][0], ann.ask(stun.REFRESH, {stun.LIFETIME: 3600})[stun.LIFETIME]), (438, 1000)
        )
        self.assertEqual((ann.code(stun.REFRESH, {stun.LIFETIME: 0}), ann.allocate()), (0, 401))

    def test_repeated_allocate_is_idempotent_or_refused(self):
        """The same request gets the same answer, another 437; another user at that address 441."""
        bob = User(self.world, "bob")
        self.assertEqual(bob.ask(stun.ALLOCATE, UDP, b"x" * 12), bob.ask(stun.ALLOCATE, UDP, b"x" * 12))
        self.assertEqual(bob.allocate(), 437)
        bob.username, bob.password = self.ann.username, self.ann.password
        self.assertEqual(bob.permit(PEER[0]), 441)

    def test_allocation_options_are_honoured_or_refused(self):
        """TCP, IPv6 and DONT-FRAGMENT are refused; the port after an even one is kept for its token, 30 s long."""
        bob = User(self.world, "bob")
        wishes: list[dict[int, Any]]
        wishes = [{stun.REQUESTED_TRANSPORT: 6}, UDP | {stun.REQUESTED_ADDRESS_FAMILY: 2}, UDP | {0x001A: b""}, {}]
        self.assertEqual([bob.code(stun.ALLOCATE, each) for each in wishes], [442, 440, 420, 400])
        token = bob.ask(stun.ALLOCATE, UDP | {stun.EVEN_PORT: 0x80})[stun.RESERVATION_TOKEN]
        second = User(self.world, "bob").ask(stun.ALLOCATE, UDP | {stun.RESERVATION_TOKEN: token})
        self.assertEqual((bob.allocation.relayed[1], second[stun.XOR_RELAYED_ADDRESS][1]), (49_154, 49_155))
        token = User(self.world).ask(stun.ALLOCATE, UDP | {stun.EVEN_PORT: 0x80})[stun.RESERVATION_TOKEN]
        self.world.wait(30)
        self.assertEqual(User(self.world).code(stun.ALLOCATE, UDP | {stun.RESERVATION_TOKEN: token}), 508)
        self.assertEqual(len(self.world.ports), 4)


class QuotaTests(SynchronousTestCase):
    """Each limit is reached."""

    def test_allocations_are_limited(self):
        """Of a user, of a realm, of the node, and its ports; one that ends makes room."""
        world = World(allocations_per_user_max=1, allocations_per_realm_max=2, allocations_max=3)
        ann = allocated(world)
        asking = [("ann", "default"), ("bob", "default"), ("cat", "default"), ("ann", "other"), ("bob", "other")]
        self.assertEqual([User(world, *each).allocate() for each in asking], [486, 0, 486, 0, 508])
        ann.ask(stun.REFRESH, {stun.LIFETIME: 0})
        self.assertEqual(User(world, "cat").allocate(), 0)
        world = World(port_min=50_000, port_max=50_000)
        self.assertEqual([User(world).allocate() for _ in range(2)], [0, 508])

    def test_bandwidth_is_shared_by_user_and_realm(self):
        """A user's allocations share its rate, users share that of their realm; each second brings it anew."""
        world = World(bytes_per_s_per_user_max=10_000, bytes_per_s_per_realm_max=15_000)
        users = [allocated(world, name) for name in ("ann", "ann", "bob")]
        for second in (1, 2):
            for user in users:
                user.permit(PEER[0])
                for _ in range(20):
                    user.send(PEER, bytes(996))
            self.assertEqual([len(user.sent()) for user in users], [10 * second, 0, 5 * second])
            world.wait(1)

    def test_permissions_and_channels_are_limited(self):
        """Permissions, and channels."""
        ann = allocated(World(peers_max=2))
        self.assertEqual([ann.permit("93.184.1.1", "93.184.1.2"), ann.permit("93.184.1.3")], [0, 508])
        self.assertEqual([ann.bind((PEER[0], port), 0x4000 + port) for port in (1, 2, 3)], [0, 0, 508])


class GuardTests(SynchronousTestCase):
    """Who is not let in, and where nothing goes."""

    def verdicts(self, hosts: Sequence[str], **config: Any) -> set[str]:
        peers = PeerPolicy(Turn(addresses=(OWN,), **config), World().is_own, lambda: (3478,))
        return {peers.verdict(host) for host in hosts}

    def test_private_peer_addresses_need_allow_list(self):
        """Loopback, link-local and private ones only if listed, in no disguise; denied ones never."""
        inside = ["10.0.0.1", "172.16.0.1", "192.168.0.1", "100.64.0.1", "169.254.169.254", "fe80::1", "fd00::1"]
        never = [
            "0.0.0.0",
            "0.1.2.3",
            "224.0.0.1",
            "255.255.255.255",
            "::",
            "ff02::1",
            "::ffff:10.0.0.1",
            "::10.0.0.1",
            "::ffff:93.184.1.1",
            "64:ff9b::a00:1",
            "2002:a00:1::",
            "2001:0:1::1",
            "127.0.0.1",
            "::1",
            ALSO_OWN,
            "name",
            "2606:2800::1%a",
        ]
        everything = ("0.0.0.0/0", "::/0")
        self.assertEqual(self.verdicts(inside + never), {"refused"})
        self.assertEqual(self.verdicts(never, allow=everything), {"refused"})
        self.assertEqual(self.verdicts([*inside, PEER[0], "2606:2800::1"], allow=everything), {"all"})
        self.assertEqual(
            self.verdicts([PEER[0], "10.0.0.1"], allow=everything, deny=("93.0.0.0/8", "10.0.0.1")), {"refused"}
        )

    def test_one_refused_address_fails_whole_request(self):
        """No permission is made then."""
        ann = allocated(World())
        self.assertEqual((ann.permit(PEER[0], "10.0.0.1"), ann.allocation.permissions), (403, {}))

    def test_only_allocations_are_reachable_at_own_address(self):
        """At the node's address there are only other allocations, and they are reached without a socket."""
        world = World()
        ann, bob = allocated(world), allocated(world, "bob")
        self.assertEqual(
            [ann.permit(OWN), bob.permit(OWN), ann.bind((OWN, 3478)), ann.bind((OWN, 53))], [0, 0, 403, 403]
        )
        for port in (3478, 53, bob.allocation.relayed[1]):
            ann.send((OWN, port), b"hello")
        self.assertEqual((ann.sent(), [place for _, place in world.got]), ([], [bob.place]))

    def test_listener_ports_stay_closed_if_own_address_is_allowed(self):
        """Named alone, its other ports are open; those of the listeners stay shut."""
        ann = allocated(World(allow=(OWN,)))
        ann.permit(OWN)
        for port in (3478, 53):
            ann.send((OWN, port), b"hello")
        self.assertEqual(ann.sent(), [(b"hello", (OWN, 53))])

    def test_wrong_credentials_create_no_allocation(self):
        """A wrong password, or the nonce of another address, makes nothing."""
        world = World()
        ann, bob = User(world), User(world, "bob")
        bob.nonce, ann.password = ann.nonce, bob.password
        self.assertEqual((ann.allocate(), bob.allocate(), world.ports), (401, 438, {}))

    def test_credentials_match_coturn(self):
        """The password is the HMAC of the name; a user's name cannot pass for a realm."""
        self.assertEqual(accounts.password_of(b"Jefe", "what do ya want for nothing?"), "7/zfauXrL6LSdBbV8YTfnCWafHk=")
        self.assertEqual(accounts.credentials(SECRET, "a/b", "c:d", 5.5)[0], "5:a%2Fb/c%3Ad")

    @runs(300)
    @given(
        st.sampled_from([1, 3, 4, 8, 9]),
        st.sampled_from([PEER, ("2606:2800::1", 1)]),
        st.lists(st.tuples(st.sampled_from([*stun.CODECS, 0x7777]), st.binary(max_size=24)), max_size=4),
    )
    def test_replies_to_strangers_are_limited(self, method, source, attributes):
        """No answer to a stranger is more than three times its question, and nothing is kept of it."""
        body = b"".join(stun.ATTRIBUTE.pack(n, len(v)) + v + bytes(-len(v) % 4) for n, v in attributes)
        datagram = stun.HEADER.pack(method, len(body), stun.COOKIE, bytes(12)) + body
        world = World()
        world.server.receive(world, datagram, source)
        told = answer_at(datagram, source, AlternateAddresses(source, source))
        sizes = [len(each) for each, _ in world.got] + ([len(told.datagram)] if told else [])
        self.assertLessEqual(max(sizes, default=0), 3 * len(datagram))
        self.assertEqual(world.ports, {})


class ConfigurationTests(SynchronousTestCase):
    """What ``relay config check`` says."""

    def test_invalid_settings_are_reported(self):
        """Each mistake is named."""
        turn = Turn(addresses=("0.0.0.0",), public_address="::1", allow=("home",), port_min=6000, port_max=5000)
        named = [each.partition(":")[0] for each in problems(Config(direct=Direct(turn=turn)))]
        self.assertEqual(
            named, [f"direct.turn{each}" for each in (".addresses", ".public_address", ".allow", ".port_min", "")]
        )

    def test_transports_may_share_port(self):
        """Different transports may share one in a node of one process."""

        def said(*transports: Any, workers: int = 1) -> str:
            listeners = [
                Listener(name=f"n{at}", address="udp:127.0.0.1:3478", transport=each)
                for at, each in enumerate(transports)
            ]
            return " ".join(problems(Config(listeners=tuple(listeners), workers=workers)))

        self.assertEqual(said("stun", "udp"), "")
        self.assertIn("is the address of listeners[0] too", said("udp", "udp"))
        self.assertIn("only with workers: 1", said("stun", "udp", workers=2))
