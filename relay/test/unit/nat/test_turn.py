"""Tests for the TURN server without I/O. No packet is sent, whatever address a test uses."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Listener
from relay.config.direct import Direct, Turn
from relay.core.auth.revocation_entries import Revocation
from relay.core.auth.revocations import Revocations
from relay.nat.ice import stun
from relay.nat.ice.binding import AlternateAddresses, build_binding_response
from relay.nat.ice.turn import accounts
from relay.nat.ice.turn.claims import TurnClaims, key_id_of
from relay.nat.ice.turn.peer_policy import PeerPolicy
from relay.nat.turn_keys import NodeKeys
from relay.node.checks.config import problems
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.turn import ALSO_OWN, OWN, SECRET, UDP, TurnClient, TurnHarness
from relay.test.support.strategies import runs

PEER = ("93.184.1.1", 5000)

# The error codes of STUN and TURN
BAD_REQUEST = 400
UNAUTHENTICATED = 401
FORBIDDEN = 403
UNKNOWN_ATTRIBUTE = 420
ALLOCATION_MISMATCH = 437
STALE_NONCE = 438
UNSUPPORTED_FAMILY = 440
WRONG_CREDENTIALS = 441
UNSUPPORTED_TRANSPORT = 442
QUOTA_REACHED = 486
INSUFFICIENT_CAPACITY = 508


def allocated(harness: TurnHarness, name: str = "ann", realm: str = "default") -> TurnClient:
    user = TurnClient(harness, name, realm)
    assert user.allocate() == 0
    return user


class RevocationTests(SynchronousTestCase):
    def setUp(self):
        self.revocations = Revocations(Path(self.mktemp()), unix_time=lambda: 0, in_thread=None, writes=False)
        self.harness = TurnHarness(self.revocations.check, allocations_per_user_max=2)
        self.older = self.client_with_token("older&", issued_at=10.25)
        self.newer = self.client_with_token("newer", issued_at=10.75)
        self.assertEqual((self.older.allocate(), self.newer.allocate()), (0, 0))

    def client_with_token(self, token_id, issued_at):
        login = TurnClaims(realm="a/b", token_id=token_id, owner="ann", issued_at=issued_at)
        return TurnClient(self.harness, name="bound user", realm="a/b", login=login)

    def assert_ends_only_the_older_allocation(self, revocation):
        self.revocations.apply(revocation)
        self.harness.wait(1)
        self.assertEqual(list(self.harness.allocations), [self.newer.place])
        self.assertEqual(self.older.allocate(), UNAUTHENTICATED)

    def test_revoking_a_token(self):
        self.assert_ends_only_the_older_allocation(Revocation(realm="a/b", token="older&"))

    def test_revoking_a_user(self):
        self.assert_ends_only_the_older_allocation(Revocation.of_user("a/b", "ann", cutoff=10.5))

    def test_logout_refuses_the_credentials_of_an_earlier_login(self):
        self.revocations.apply(Revocation.of_user("a/b", "bob", cutoff=10.5, revoked_at=10.5))
        for login_time, expected in ((10.25, UNAUTHENTICATED), (10.75, 0)):
            login = TurnClaims(realm="a/b", token_id="", owner="bob", issued_at=None, authenticated_at=login_time)
            self.assertEqual(TurnClient(self.harness, name="bob", realm="a/b", login=login).allocate(), expected)

    def test_logout_spares_credentials_that_the_application_signed(self):
        self.revocations.apply(Revocation.of_user("a/b", "bob", cutoff=10.5, revoked_at=10.5))
        self.assertEqual(TurnClient(self.harness, name="bob", realm="a/b").allocate(), 0)

    def test_tokens_of_one_user_share_a_quota(self):
        self.assertEqual(self.client_with_token("third", issued_at=11).allocate(), QUOTA_REACHED)


class RelayingTests(SynchronousTestCase):
    def setUp(self):
        self.world = TurnHarness()
        self.ann = allocated(self.world)

    def test_relaying_needs_permission(self):
        for _ in range(2):
            self.ann.send(PEER, b"out")
            self.ann.allocation.forward_to_client([(b"in", PEER)])
            self.assertEqual(self.ann.permit(PEER[0]), 0)
        self.assertEqual(self.ann.sent(), [(b"out", PEER)])
        ((datagram, _),) = self.world.got
        self.assertEqual(stun.decode(datagram).attributes, {stun.XOR_PEER_ADDRESS: [PEER], stun.DATA: b"in"})

    def test_channel_data_is_validated(self):
        """Padding is removed, bad channel numbers and lengths are dropped, and a binding cannot be changed."""
        self.assertEqual(self.ann.bind(PEER), 0)
        self.ann.allocation.forward_channel_data(
            [b"\x40\x00\x00\x01x\0\0\0", b"\x40\x01\x00\x01y", b"\x40\x00\x00\x09z"]
        )
        self.ann.allocation.forward_to_client([(b"in", PEER)])
        self.assertEqual((self.ann.sent(), self.world.got), ([(b"x", PEER)], [(b"\x40\x00\x00\x02in", self.ann.place)]))
        others = [self.ann.bind(PEER, 0x4001), self.ann.bind((PEER[0], 1)), self.ann.bind((PEER[0], 1), 0x3FFF)]
        self.assertEqual(others, [BAD_REQUEST] * 3)

    def test_batched_datagrams_reach_their_channels_peers(self):
        other = (PEER[0], 1)
        self.assertEqual((self.ann.bind(PEER), self.ann.bind(other, 0x4001)), (0, 0))
        self.ann.allocation.forward_channel_data(
            [bytes((0x40, number, 0, 1, at)) for at, number in enumerate((0, 0, 1, 0))]
        )
        self.assertEqual(self.ann.sent(), [(b"\0", PEER), (b"\1", PEER), (b"\2", other), (b"\3", PEER)])

    def test_permissions_channels_and_allocations_expire(self):
        """A permission lasts 300 s, and a channel 600 s."""
        self.ann.bind(PEER)
        self.assertEqual(self.ann.ask(stun.REFRESH, {stun.LIFETIME: 99_999})[stun.LIFETIME], 3600)
        counts = []
        for seconds in (299, 1, 300):
            self.world.wait(seconds)
            counts.append((len(self.ann.allocation.permissions), len(self.ann.allocation.channels)))
        self.world.wait(3000)
        self.assertEqual((counts, self.world.ports, self.world.allocations), ([(1, 1), (0, 1), (0, 0)], {}, {}))

    def test_permission_that_is_created_after_a_tick_expires(self):
        self.world.wait(1)
        self.ann.permit(PEER[0])
        self.world.wait(299)
        self.ann.send(PEER, b"in time")
        self.world.wait(1)
        self.ann.send(PEER, b"too late")
        self.assertEqual(self.ann.sent(), [(b"in time", PEER)])

    def test_allocation_outlives_its_credentials(self):
        """Expired credentials can refresh an allocation up to ``allocation_s_max``, but cannot create one."""
        harness = TurnHarness(credentials_s=10, allocation_s_max=5000)
        ann = allocated(harness)
        ann.ask(stun.REFRESH, {stun.LIFETIME: 3600})
        harness.wait(3000)
        ann.ask(stun.REFRESH, {stun.LIFETIME: 3600})
        harness.wait(1000)

        stale = ann.ask(stun.REFRESH, {})
        ann.nonce = stale[stun.NONCE]
        self.assertEqual(
            (stale[stun.ERROR_CODE][0], ann.ask(stun.REFRESH, {stun.LIFETIME: 3600})[stun.LIFETIME]),
            (STALE_NONCE, 1000),
        )
        self.assertEqual((ann.code(stun.REFRESH, {stun.LIFETIME: 0}), ann.allocate()), (0, UNAUTHENTICATED))

    def test_repeated_allocate_is_idempotent_or_refused(self):
        bob = TurnClient(self.world, "bob")
        self.assertEqual(bob.ask(stun.ALLOCATE, UDP, b"x" * 12), bob.ask(stun.ALLOCATE, UDP, b"x" * 12))
        self.assertEqual(bob.allocate(), ALLOCATION_MISMATCH)
        bob.username = self.ann.username
        bob.password = self.ann.password
        self.assertEqual(bob.permit(PEER[0]), WRONG_CREDENTIALS)

    def test_allocation_options_are_honoured_or_refused(self):
        """TCP, IPv6 and DONT-FRAGMENT are rejected. A port reservation lasts 30 s."""
        bob = TurnClient(self.world, "bob")
        attributes: list[dict[int, Any]]
        attributes = [{stun.REQUESTED_TRANSPORT: 6}, UDP | {stun.REQUESTED_ADDRESS_FAMILY: 2}, UDP | {0x001A: b""}, {}]
        self.assertEqual(
            [bob.code(stun.ALLOCATE, options) for options in attributes],
            [UNSUPPORTED_TRANSPORT, UNSUPPORTED_FAMILY, UNKNOWN_ATTRIBUTE, BAD_REQUEST],
        )

        token = bob.ask(stun.ALLOCATE, UDP | {stun.EVEN_PORT: 0x80})[stun.RESERVATION_TOKEN]
        second = TurnClient(self.world, "bob").ask(stun.ALLOCATE, UDP | {stun.RESERVATION_TOKEN: token})
        self.assertEqual((bob.allocation.relayed_address[1], second[stun.XOR_RELAYED_ADDRESS][1]), (49_154, 49_155))

        token = TurnClient(self.world).ask(stun.ALLOCATE, UDP | {stun.EVEN_PORT: 0x80})[stun.RESERVATION_TOKEN]
        self.world.wait(30)
        self.assertEqual(
            TurnClient(self.world).code(stun.ALLOCATE, UDP | {stun.RESERVATION_TOKEN: token}), INSUFFICIENT_CAPACITY
        )
        self.assertEqual(len(self.world.ports), 4)


class QuotaTests(SynchronousTestCase):
    def test_allocations_are_limited(self):
        harness = TurnHarness(allocations_per_user_max=1, allocations_per_realm_max=2, allocations_max=3)
        ann = allocated(harness)
        users = [("ann", "default"), ("bob", "default"), ("cat", "default"), ("ann", "other"), ("bob", "other")]
        self.assertEqual(
            [TurnClient(harness, *user).allocate() for user in users],
            [QUOTA_REACHED, 0, QUOTA_REACHED, 0, INSUFFICIENT_CAPACITY],
        )

        ann.ask(stun.REFRESH, {stun.LIFETIME: 0})
        self.assertEqual(TurnClient(harness, "cat").allocate(), 0)

        harness = TurnHarness(port_min=50_000, port_max=50_000)
        self.assertEqual([TurnClient(harness).allocate() for _ in range(2)], [0, INSUFFICIENT_CAPACITY])

    def test_reload_applies_a_lower_quota(self):
        harness = TurnHarness()
        allocated(harness)
        harness.server.reconfigure(Turn(addresses=(OWN,), allocations_per_user_max=1), SECRET)
        self.assertEqual(TurnClient(harness).allocate(), QUOTA_REACHED)

    def test_reload_stops_traffic_with_a_denied_peer_only(self):
        harness = TurnHarness()
        ann = allocated(harness)
        other = ("93.184.1.2", 1)
        self.assertEqual((ann.bind(PEER), ann.bind(other, 0x4001)), (0, 0))
        harness.server.reconfigure(Turn(addresses=(OWN,), deny=(PEER[0],)), SECRET)
        ann.send(PEER, b"indication")
        ann.allocation.forward_channel_data([b"\x40\x00\x00\x01x", b"\x40\x01\x00\x01y"])
        ann.allocation.forward_to_client([(b"in", PEER)])
        self.assertEqual((ann.sent(), harness.got), ([(b"y", other)], []))

    def test_reload_stops_traffic_to_an_own_port_that_is_no_longer_allowed(self):
        harness = TurnHarness(allow=(OWN,))
        ann = allocated(harness)
        self.assertEqual(ann.bind((OWN, 9)), 0)
        harness.server.reconfigure(Turn(addresses=(OWN,)), SECRET)
        ann.send((OWN, 9), b"indication")
        ann.allocation.forward_channel_data([b"\x40\x00\x00\x01x"])
        self.assertEqual(ann.sent(), [])

    def test_bandwidth_is_shared_by_user_and_realm(self):
        harness = TurnHarness(bytes_per_s_per_user_max=10_000, bytes_per_s_per_realm_max=15_000)
        users = [allocated(harness, name) for name in ("ann", "ann", "bob")]
        for second in (1, 2):
            for user in users:
                user.permit(PEER[0])
                for _ in range(20):
                    user.send(PEER, bytes(996))
            self.assertEqual([len(user.sent()) for user in users], [10 * second, 0, 5 * second])
            harness.wait(1)

    def test_permissions_and_channels_are_limited(self):
        ann = allocated(TurnHarness(peers_max=2))
        self.assertEqual([ann.permit("93.184.1.1", "93.184.1.2"), ann.permit("93.184.1.3")], [0, INSUFFICIENT_CAPACITY])
        self.assertEqual(
            [ann.bind((PEER[0], port), 0x4000 + port) for port in (1, 2, 3)], [0, 0, INSUFFICIENT_CAPACITY]
        )


class GuardTests(SynchronousTestCase):
    def verdicts(self, hosts: Sequence[str], **config: Any) -> set[str]:
        peers = PeerPolicy(Turn(addresses=(OWN,), **config), TurnHarness().is_own, lambda: (3478,))
        return {peers.verdict(host) for host in hosts}

    def test_private_peer_addresses_need_allow_list(self):
        private = ["10.0.0.1", "172.16.0.1", "192.168.0.1", "100.64.0.1", "169.254.169.254", "fe80::1", "fd00::1"]
        forbidden = [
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
        self.assertEqual(self.verdicts(private + forbidden), {"refused"})
        self.assertEqual(self.verdicts(forbidden, allow=everything), {"refused"})
        self.assertEqual(self.verdicts([*private, PEER[0], "2606:2800::1"], allow=everything), {"all"})
        self.assertEqual(
            self.verdicts([PEER[0], "10.0.0.1"], allow=everything, deny=("93.0.0.0/8", "10.0.0.1")), {"refused"}
        )

    def test_one_refused_address_fails_whole_request(self):
        ann = allocated(TurnHarness())
        self.assertEqual((ann.permit(PEER[0], "10.0.0.1"), ann.allocation.permissions), (FORBIDDEN, {}))

    def test_only_allocations_are_reachable_at_own_address(self):
        harness = TurnHarness()
        ann = allocated(harness)
        bob = allocated(harness, "bob")
        self.assertEqual(
            [ann.permit(OWN), bob.permit(OWN), ann.bind((OWN, 3478)), ann.bind((OWN, 53))], [0, 0, FORBIDDEN, FORBIDDEN]
        )
        for port in (3478, 53, bob.allocation.relayed_address[1]):
            ann.send((OWN, port), b"hello")
        self.assertEqual((ann.sent(), [place for _, place in harness.got]), ([], [bob.place]))

    def test_listener_ports_stay_closed_if_own_address_is_allowed(self):
        ann = allocated(TurnHarness(allow=(OWN,)))
        ann.permit(OWN)
        for port in (3478, 53):
            ann.send((OWN, port), b"hello")
        self.assertEqual(ann.sent(), [(b"hello", (OWN, 53))])

    def test_wrong_credentials_create_no_allocation(self):
        harness = TurnHarness()
        ann = TurnClient(harness)
        bob = TurnClient(harness, "bob")
        bob.nonce = ann.nonce
        ann.password = bob.password
        self.assertEqual((ann.allocate(), bob.allocate(), harness.ports), (UNAUTHENTICATED, STALE_NONCE, {}))

    def test_credentials_match_coturn(self):
        self.assertEqual(
            accounts.derive_password(b"Jefe", "what do ya want for nothing?"), "7/zfauXrL6LSdBbV8YTfnCWafHk="
        )
        self.assertEqual(accounts.credentials(SECRET, "a/b", "c:d", 5.5)[0], "5:a%2Fb/c%3Ad")

    @runs(300)
    @given(
        st.sampled_from([1, 3, 4, 8, 9]),
        st.sampled_from([PEER, ("2606:2800::1", 1)]),
        st.lists(st.tuples(st.sampled_from([*stun.CODECS, 0x7777]), st.binary(max_size=24)), max_size=4),
    )
    def test_replies_to_strangers_are_limited(self, method, source, attributes):
        body = b"".join(
            stun.ATTRIBUTE.pack(number, len(value)) + value + bytes(-len(value) % 4) for number, value in attributes
        )
        datagram = stun.HEADER.pack(method, len(body), stun.COOKIE, bytes(12)) + body
        harness = TurnHarness()
        harness.server.receive(harness, datagram, source)
        reply = build_binding_response(datagram, source, AlternateAddresses(source, source))
        sizes = [len(data) for data, _ in harness.got] + ([len(reply.datagram)] if reply else [])
        self.assertLessEqual(max(sizes, default=0), 3 * len(datagram))
        self.assertEqual(harness.ports, {})


class ConfigurationTests(SynchronousTestCase):
    def test_invalid_settings_are_reported(self):
        turn = Turn(addresses=("0.0.0.0",), public_address="::1", allow=("home",), port_min=6000, port_max=5000)
        named = [problem.partition(":")[0] for problem in problems(Config(direct=Direct(turn=turn)))]
        self.assertEqual(
            named, [f"direct.turn{suffix}" for suffix in (".addresses", ".public_address", ".allow", ".port_min", "")]
        )

    def test_transports_may_share_port(self):

        def problems_with(*transports: Any, workers: int = 1) -> str:
            listeners = [
                Listener(name=f"n{at}", address="udp:127.0.0.1:3478", transport=transport)
                for at, transport in enumerate(transports)
            ]
            return " ".join(problems(Config(listeners=tuple(listeners), workers=workers)))

        self.assertEqual(problems_with("stun", "udp"), "")
        self.assertIn("is the address of listeners[0] too", problems_with("udp", "udp"))
        self.assertIn("only with workers: 1", problems_with("stun", "udp", workers=2))


class KeyExchangeTests(SynchronousTestCase):
    """Two nodes without a shared secret learn each other's keys."""

    def setUp(self) -> None:
        self.cluster = MessageCluster(2)
        self.keys: list[NodeKeys] = []

    def start_turn(self, node: int) -> None:
        self.keys.append(NodeKeys(b"key %d" % node, self.cluster.messages[node].requests))
        self.cluster.settle()

    def assert_keys_are_exchanged(self) -> None:
        first, second = self.keys
        self.assertEqual((first.find(key_id_of(b"key 2")), second.find(key_id_of(b"key 1"))), (b"key 2", b"key 1"))

    def test_node_that_gains_turn_asks_its_peers(self) -> None:
        self.start_turn(1)
        self.start_turn(2)
        self.assert_keys_are_exchanged()

    def test_new_peer_is_asked(self) -> None:
        self.cluster.partition(2)
        self.start_turn(1)
        self.start_turn(2)
        self.cluster.join(2)
        self.cluster.settle()
        self.assert_keys_are_exchanged()

    def test_late_response_is_used(self) -> None:
        self.start_turn(1)
        self.cluster.transports[1].held.add(2)
        self.start_turn(2)
        self.cluster.settle(2 * self.cluster.options.answer_s)
        self.cluster.transports[1].held.clear()
        self.cluster.transports[1].carry(2)
        self.cluster.settle()
        self.assert_keys_are_exchanged()
