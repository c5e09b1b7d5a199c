"""Tests for nodes that join a running cluster dynamically: admission, and real nodes joining and leaving."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
import time
from functools import partial
from typing import Any

from click.testing import CliRunner
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import cli
from relay.client.aio import connect
from relay.cluster.links.handshake import NONCE_BYTES, Handshake, Hello, LinkRefused
from relay.cluster.membership.dynamic_members import TOKEN_EXPIRED, DynamicMembers, LearnerAdmission
from relay.cluster.membership.join_tokens import JoinTokenClaims, make_token, read_token, token_claims_of
from relay.cluster.membership.peer_finder import AbsenceTracker, DialBackTransport
from relay.config import Config
from relay.config.cluster import MEMBERS, Cluster, ClusterMembers, ClusterPeer
from relay.errors import Conflict, NotFound, RelayError, Unavailable
from relay.interfaces.link_version import LINK_VERSION
from relay.internode.multihop.codec import HUB, LEAF, PathAdvertisement
from relay.node.checks.cluster import check_cluster
from relay.test.support.clusters.group_cluster import GroupCluster
from relay.test.support.polling import until, when_available
from relay.test.support.servers import forking
from relay.test.support.servers.cluster_processes import CHANNELS, QUEUES, ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess

SECRET = b"the secret of the tests"
MEMBER = MEMBERS[7]
TOKEN = make_token(SECRET, "relay", 1000, b"abcd")
PEERS = tuple(ClusterPeer(node=node, address=f"tcp:n{node}:1") for node in (1, 2, 3))


def hello(node: int, *features: str, address: str = "7400") -> Hello:
    """Return the hello of a node that dials node 1."""
    return Hello(LINK_VERSION, "relay", node, b"", 1, 1, address, (), bytes(NONCE_BYTES), features=features)


class TokenTests(SynchronousTestCase):
    def handshake_succeeds(self, key: bytes, ticket: JoinTokenClaims) -> bool:
        """Return whether a member with ``key`` and ``ticket`` can link to a node that has the secret."""

        def secret_for(peer_hello: Hello) -> bytes:
            claims = token_claims_of(peer_hello)
            return SECRET if claims is None else claims.derive_key(SECRET, "relay")

        member = Handshake(key, b"m" * 32, lambda to: hello(MEMBER, ticket.feature), lambda peer_hello: None, 1)
        voter = Handshake(SECRET, b"v" * 32, lambda to: hello(1), lambda peer_hello: None, secret_for=secret_for)
        frame: bytes | None = member.begin()
        try:
            for side in (voter, member, voter, member):
                frame = side.receive(frame or b"")
        except LinkRefused:
            return False
        return member.done and voter.done

    def test_token_is_bound_to_expiry_and_cluster(self):
        ticket, key = read_token(TOKEN + "\n")
        self.assertTrue(self.handshake_succeeds(key, ticket))
        self.assertFalse(self.handshake_succeeds(key, ticket._replace(expires_at_s=2000)))
        self.assertFalse(self.handshake_succeeds(read_token(make_token(SECRET, "other", 1000, b"abcd"))[1], ticket))


class JoinRequestTests(SynchronousTestCase):
    """Tests which members a node admits, and which nodes a member dials."""

    def dynamic_members(self, **settings: Any) -> DynamicMembers:
        """Return a ``DynamicMembers`` whose links are never started."""
        self.clock = Clock()
        self.ended: list[str] = []
        config = Cluster(**settings)
        self.raft, self.messages = (DialBackTransport(config.node, self.clock, b"", *[None] * 6) for _ in range(2))
        return DynamicMembers(config, self.raft, self.messages, lambda: 0.0, self.clock.seconds, self.ended.append)

    def test_invalid_join_is_refused(self):
        voter = self.dynamic_members(node=1, peers=PEERS)
        ticket = read_token(TOKEN)[0].feature
        self.assertIsNone(voter.check_hello(hello(MEMBER, ticket)))
        self.assertIn("but is not a member", str(voter.check_hello(hello(2, ticket))))
        self.assertIn("names no port", str(voter.check_hello(hello(MEMBER, address="unix:somewhere"))))
        self.clock.advance(1000)
        self.assertIn("has expired", str(voter.check_hello(hello(MEMBER, ticket))))
        closed = self.dynamic_members(node=1, peers=PEERS, members=ClusterMembers(count_max=0))
        self.assertIn("cluster.members.count_max", str(closed.check_hello(hello(MEMBER))))
        self.assertIn("single-node", str(self.dynamic_members(node=1, peers=PEERS[:1]).check_hello(hello(MEMBER))))

    def test_token_cannot_claim_another_nodes_number(self):
        """The number becomes free again once its owner has been forgotten."""
        voter = self.dynamic_members(node=1, peers=PEERS)
        voter.start((), 1)
        self.addCleanup(voter.stop)
        own, other = (hello(MEMBER, JoinTokenClaims(1000, letter * 8).feature) for letter in "ab")
        self.messages.add(MEMBER, "tcp:member:1")
        voter.hello_received(own)
        self.clock.advance(1)
        self.assertEqual((voter.check_hello(own), voter.check_hello(hello(MEMBER))), (None, None))
        self.assertIn("another member has the ID", str(voter.check_hello(other)))
        voter.hello_received(hello(MEMBER))
        self.assertIn("another member has the ID", str(voter.check_hello(own)))
        self.clock.advance(ClusterMembers().forget_s + 1)
        self.assertIsNone(voter.check_hello(other))

    def test_node_leaves_when_its_token_expires(self):
        member = self.dynamic_members(node=MEMBER, token=TOKEN)
        member.start((), 1)
        self.addCleanup(member.stop)
        self.clock.advance(999)
        self.assertEqual(self.ended, [])
        self.clock.advance(1)
        self.assertEqual(self.ended, [TOKEN_EXPIRED])

    def test_revoked_token_is_refused(self):
        voter = self.dynamic_members(node=1, peers=PEERS)
        revoked, other = (JoinTokenClaims(1000, letter * 8) for letter in "ab")
        voter.is_revoked = lambda token_id: token_id == revoked.id
        self.assertIn("was revoked", str(voter.check_hello(hello(MEMBER, revoked.feature))))
        self.assertIsNone(voter.check_hello(hello(MEMBER, other.feature)))

    def test_hubs_are_always_dialled(self):
        """Other members are dialled only while there are few of them, and only if neither side uses a token."""
        roles = {1: HUB, 2: HUB, MEMBERS[1]: 0, MEMBERS[2]: LEAF}
        advertisements = {node: PathAdvertisement(node, 0, 1, role, f"tcp:n{node}:1") for node, role in roles.items()}
        advertisements[3] = PathAdvertisement(3, 0, 1, HUB, "unix:somewhere")
        for settings, more in (
            ({}, [MEMBERS[1]]),
            ({"members": ClusterMembers(direct_max=5)}, []),
            ({"token": TOKEN}, []),
        ):
            self.dynamic_members(node=MEMBER, **settings).paths_changed(advertisements)
            self.assertEqual((sorted(self.raft.dialers), sorted(self.messages.dialers)), ([1, 2], [1, 2, *more]))

    def test_invalid_settings_are_reported(self):
        secret = SECRET.decode()
        for settings, part in (
            ({"secret": secret}, "cluster.peers: missing"),
            ({"find": ("n1:1",)}, "cluster.secret: other machines"),
            ({"find": ("n1",), "secret": secret}, "cluster.find: expected HOST:PORT"),
            ({"find": ("n1:1",), "token": secret}, "cluster.token: expected what"),
            ({"find": ("multicast",), "token": TOKEN}, "with a token, use HOST:PORT"),
            ({"node": 1, "peers": PEERS, "listen": "tcp:1", "token": TOKEN}, "only for non-voting members"),
        ):
            (problem,) = check_cluster(Config(cluster=Cluster(**settings)))
            self.assertIn(part, problem)


class LearnerTests(SynchronousTestCase):
    def test_learners_are_added_and_removed_when_absent(self):
        """Members are never promoted, and learners that were added by hand are left alone."""
        nodes = GroupCluster(3)
        group = nodes.elect().group()
        nodes.call(group.add_learner, 4)
        there = set(MEMBERS[:3])
        admission = LearnerAdmission(group, lambda: there, AbsenceTracker(nodes.clock.seconds, 30.0))

        def after(seconds: float) -> tuple[int, ...]:
            nodes.run(seconds)
            admission.poll()
            nodes.run(1)
            return group.status().learners

        self.assertEqual(after(0), (4, *MEMBERS[:3]))
        with self.assertRaisesRegex(Conflict, "cannot vote"):
            nodes.call(group.promote, MEMBERS[0])
        there = {MEMBERS[0]}
        self.assertEqual(after(0), after(25))
        self.assertEqual(after(5), (4, MEMBERS[0]))


class NodeTests(SynchronousTestCase):
    """The steps share one cluster, because starting it takes most of the time."""

    def setUp(self) -> None:
        self.settings: dict[str, Any] = {"channels": [{"pattern": "kept.*", "history": {"kind": "durable"}}]}
        self.nodes = ClusterProcesses(3, 1, **self.settings)
        self.addCleanup(self.nodes.close)
        for number, node in self.nodes.nodes.items():
            node.config["cluster"]["members"] = {"forget_s": 3}
            if number < 4:
                node.start()
        self.first = self.nodes.nodes[1]

    def start_member(self, **section: Any) -> NodeProcess:
        """Start a member that knows only node 2's address."""
        port = self.nodes.nodes[2].config["cluster"]["listen"].split(":")[1]
        own = {"name": "test", "find": [f"127.0.0.1:{port}"], "listen": "tcp:0:interface=127.0.0.1", "look_s": 0.2}
        node = NodeProcess({"cluster": own | section, **self.settings})
        self.addCleanup(node.close)
        return node.start()

    def call_admin(self, operation: str, at: NodeProcess | None = None, **request: Any) -> Any:
        async def call() -> Any:
            async with await connect((at or self.first).tcp) as client:
                return (await client.pull(f"$admin.cluster.{operation}", request)).value

        return asyncio.run(call())

    def wait_until_healthy(self, count: int) -> Any:
        """Wait until the cluster is healthy with ``count`` nodes, and return its status."""
        status: Any = None

        def is_healthy() -> bool:
            nonlocal status
            time.sleep(0.2)  # each poll makes work for every node
            status = self.call_admin("status")
            learners = {len(group["learners"]) for view in status["views"] for group in view["sees"]["groups"]}
            return bool(status["well"] and status["answered"] == count and learners == {count - 3})

        try:
            self.first.wait_until(is_healthy)
        except AssertionError:
            self.fail(status)
        return status

    def run_status_command(self, *more: str) -> subprocess.CompletedProcess[str]:
        words = [sys.executable, "-m", "relay", "cluster", "status"]
        return forking.run([*words, "--url", self.first.tcp, *more])

    def test_nodes_join_and_leave_without_trace(self):
        """One member joins with the secret, and one with a token."""
        self.wait_until_healthy(3)
        asyncio.run(self.publish_backlog())
        result = CliRunner().invoke(cli, ["cluster", "token", "--config", str(self.first.file), "--expires", "1h30m"])
        one = self.start_member(secret=SECRET.decode())
        other = self.start_member(token=result.output.strip())
        groups = self.call_admin("show", at=other)["groups"]
        self.assertEqual([bool(group["learners"]) for group in groups], [True] * 4, "it is ready when it has joined")
        self.first.wait_until(lambda: self.behind_hubs() == ["member"] * 2)  # a token holder is reached through a hub
        asyncio.run(self.check_messaging(one, other))
        status = self.run_status_command("--wait", "60")
        self.assertEqual(status.returncode, 0, status.stdout + status.stderr)
        self.assertRegex(status.stdout, r"(?s)member.* via [123].*85 slots.*all is well")
        one.signal(signal.SIGKILL)
        self.assertEqual(other.stop(), 0)
        self.wait_until_healthy(3)
        self.revoke_the_token_of_a_member(result.output.strip())
        identities = json.loads((self.first.folder / "data" / "cluster" / "identity.json").read_text())["known"]
        self.assertEqual(sorted(identities), ["2", "3"])
        self.replace_a_voter()

    def revoke_the_token_of_a_member(self, token: str) -> None:
        async def revoke() -> None:
            async with await connect(self.first.tcp) as client:
                await client.pull("$admin.token.revoke", {"token": read_token(token)[0].id})

        member = self.start_member(token=token)
        asyncio.run(revoke())
        self.first.wait_until(lambda: "(cluster.token) was revoked" in member.log)
        self.wait_until_healthy(3)

    def behind_hubs(self) -> list[str]:
        """Return the roles of the peers that are reached through a hub.

        These briefly include a member that a voter has not dialled back yet.
        """
        seen = [peer for view in self.wait_until_healthy(5)["views"] for peer in view["sees"]["nodes"]]
        return [peer["member"] for peer in seen if peer["via"] and not peer["address"]]

    def replace_a_voter(self) -> None:
        """The status reports a failure until every Raft group on every node has dropped the lost voter."""
        self.nodes.nodes[3].signal(signal.SIGKILL)
        status = self.run_status_command()
        self.assertEqual(status.returncode, 1, status.stdout + status.stderr)
        self.assertIn("node 3 does not answer", status.stdout)
        self.nodes.nodes[4].start()
        for change, node, voters in (("add", 4, "123"), ("promote", 4, "1234"), ("remove", 3, "124")):
            self.first.wait_until(partial(self.try_change, change, node, voters))
        groups = [group for view in self.wait_until_healthy(3)["views"] for group in view["sees"]["groups"]]
        self.assertEqual([group["voters"] for group in groups], [["1", "2", "4"]] * 12)
        self.first.wait_until(lambda: self.try_call_admin("transfer", node=4, group=3) == {"leader": "4"})
        with self.assertRaises(NotFound):
            self.first.wait_until(lambda: self.try_call_admin("transfer", node=4, group=9) is not None)

    def try_change(self, change: str, node: int, voters: str) -> bool:
        """Request a membership change, and return whether it has taken effect."""
        self.try_call_admin(change, node=node)
        keys = self.call_admin("show")["groups"][0]
        return "".join(keys["voters"]) == voters and "4" in keys["voters"] + keys["learners"]

    def try_call_admin(self, operation: str, **request: Any) -> Any:
        """Return the response, or None if the request failed temporarily, as it does during an election."""
        try:
            return self.call_admin(operation, **request)
        except RelayError as error:
            if not (isinstance(error, Conflict | Unavailable) or error.outcome == "unknown"):
                raise
            time.sleep(0.1)
            return None

    async def publish_backlog(self) -> None:
        async with await connect(self.first.tcp, user="ann") as ann:
            for channel in CHANNELS:
                await when_available(partial(ann.publish, channel, "before"))

    async def check_messaging(self, one: NodeProcess, other: NodeProcess) -> None:
        async with await connect(one.tcp, user="ann") as ann, await connect(other.tcp, user="bob") as bob:
            received: list[Any] = []
            for channel in CHANNELS:
                await when_available(partial(ann.publish, channel, "after"))
                await when_available(partial(bob.publish, channel, "last"))
                page = await bob.history(channel)
                self.assertEqual([event.value for event in page.events], ["before", "after", "last"])
            await bob.subscribe("room", lambda event: received.append(event.value))
            await publish_until_received(ann, received)
            await when_available(partial(ann.enqueue, QUEUES[0], "job"))
            async for delivery in bob.consume(QUEUES[0], ack="explicit", credits=1):
                self.assertEqual(delivery.value, "job")
                break


async def publish_until_received(client: Any, received: list[Any]) -> None:
    """Publish until an event arrives, because a busy node may learn of a subscription after its client does."""

    async def publish() -> None:
        while not received:
            await client.publish("room", "hello")
            await asyncio.sleep(0.05)

    publishing = asyncio.ensure_future(publish())
    await until(lambda: received)
    await publishing
