"""Tests for relay as a learner in the Raft groups of Majula nodes."""

from __future__ import annotations

import json
from types import SimpleNamespace

from twisted.internet.defer import Deferred

from relay import errors
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.router_requests import RouterRequester
from relay.compat.majula.http.operations import MajulaOperations
from relay.compat.majula.learners import Learners
from relay.compat.majula.protocol import frames
from relay.test.support.fixtures.majula import MajulaCase, ScriptedPeer
from relay.wire.message import Message

ADD_LEARNER = {"Op": 2, "Key": "relay", "Value": None}


def put(key, value):
    return {"Op": 0, "Key": key, "Value": value}


class LearnerTests(MajulaCase):
    """``n1`` and ``n2`` vote in the group ``g``, and ``n2`` leads it."""

    def use(self, **options):
        super().use(idle_timeout_s=5, **options)
        self.n2 = ScriptedPeer(self.relay, "n2")
        core = self.relay.core
        for node in (self.n1, self.n2):
            node.send(frames.RAFT_GROUPS, {"node_id": node.node, "raft_groups": ["g"]})

        async def pull(message):
            response = RouterRequester(core.hub).request(
                Caller(name="test"), core.router.procedures.route_call, message
            )
            return response if isinstance(response, Message) else await response

        self.learners = Learners(self.relay.network, core.clock, pull, lambda work, what: Deferred.fromCoroutine(work))

    def serve(self, node, function, **result):
        """Answer the call that ``node`` has received, and return its parameters."""
        (request,) = node.take(frames.REQUEST)
        data = json.loads(request.data)
        self.assertEqual((request.entity, data["Fun"]), ("raft", function))
        node.send(frames.RESPONSE, {"Fun": function, "Result": result}, invoke_id=request.invoke_id)
        return data["Params"]

    def append(self, previous, commit, *commands, term=1, leader=None):
        """Send AppendEntries, and return the responses."""
        leader = leader or self.n2
        entries = [{"Index": previous + at, "Term": term, "Command": command} for at, command in enumerate(commands, 1)]
        message = {"Type": 2, "Group": "g", "Term": term, "PrevLogIndex": previous, "LeaderCommit": commit}
        leader.send(frames.RAFT, message | {"Entries": entries or None, "InvokeId": 9})
        return leader.data(frames.RAFT)

    def begin_join(self):
        joining = Deferred.fromCoroutine(self.learners.join("g", False))
        self.serve(self.n1, "addLearner", success=False, redirect_to="n2")
        self.assertEqual(self.serve(self.n2, "addLearner", success=True), {"group": "g", "learner_id": "relay"})
        return joining

    def join(self):
        joining = self.begin_join()
        self.append(0, 2, put("a", 1), ADD_LEARNER)
        self.successResultOf(joining)

    def values(self):
        return {key: json.loads(value) for key, value in self.learners.joined["g"].values.items()}

    def seconds(self, count):
        for _ in range(count):
            for node in (self.n1, self.n2):
                node.send(frames.HEARTBEAT, {})
            self.relay.second()
            self.learners.tick()

    def test_join_returns_once_log_has_arrived(self):
        joining = self.begin_join()
        (rejection,) = self.append(2, 2)
        expected = {"Type": 3, "Group": "g", "Term": 1, "Success": False, "ConflictTerm": -1, "ConflictIndex": 1}
        self.assertEqual(rejection, rejection | expected)
        self.assertEqual(self.append(2, 2), [], "the log is requested once a second")
        self.assertNoResult(joining)

        (accepted,) = self.append(0, 2, put("a", {"n": 1}), ADD_LEARNER)
        self.assertEqual(accepted, accepted | {"Success": True, "CommitIndex": 2, "InvokeId": 9})
        self.successResultOf(joining)
        self.assertEqual(self.successResultOf(self.learners.execute("get", "g", "a", None)), {"value": {"n": 1}})
        self.assertIn("not found", str(self.failureResultOf(self.learners.execute("get", "g", "b", None)).value))

    def test_fast_sync_continues_after_snapshot(self):
        joining = Deferred.fromCoroutine(self.learners.join("g", True))
        snapshot = {"term": 1, "commit_index": 7, "last_applied": 7, "state": {"a": 1, "b": 2}}
        self.serve(self.n1, "getStateSnapshot", success=True, snapshot=snapshot)
        self.assertEqual(self.serve(self.n1, "addLearnerWithSnapshot", success=True)["snapshot_index"], 7)
        self.append(7, 9, ADD_LEARNER, {"Op": 1, "Key": "b"}, leader=self.n1)
        self.successResultOf(joining)
        self.assertEqual(self.values(), {"a": 1})

    def test_only_committed_entries_are_visible(self):
        self.join()
        self.append(2, 2, put("a", "overwritten"))
        self.assertEqual(self.values(), {"a": 1})
        (rejection,) = self.append(3, 3, term=2, leader=self.n1)
        self.assertEqual((rejection["ConflictIndex"], self.values()), (3, {"a": 1}))
        self.append(2, 3, put("b", 2), term=2, leader=self.n1)
        self.assertEqual(self.append(3, 4, put("a", "from the old leader")), [])
        self.assertEqual(self.values(), {"a": 1, "b": 2})

    def test_repeated_entries_are_applied_once(self):
        self.join()
        self.append(2, 4, put("a", 2), put("a", 3))
        (accepted,) = self.append(2, 3, put("a", 2))
        self.assertEqual((accepted["CommitIndex"], self.values()), (3, {"a": 3}))

    def test_lost_entry_is_requested(self):
        """Majula's heartbeats carry no entries, so only the commit index shows the gap."""
        self.join()
        self.assertEqual(self.append(2, 3)[0]["ConflictIndex"], 3)

    def test_write_goes_to_current_leader(self):
        self.join()
        self.append(2, 2, term=2, leader=self.n1)
        writing = Deferred.fromCoroutine(self.learners.execute("put", "g", "k", [1]))
        self.assertEqual(self.serve(self.n1, "put", success=True, message="sent")["value"], [1])
        self.assertEqual(self.successResultOf(writing), {"message": "sent"})
        self.seconds(4)
        self.failureResultOf(self.learners.execute("put", "g", "k", 2), errors.Unavailable)

    def test_unconfirmed_write_fails(self):
        self.join()
        writing = Deferred.fromCoroutine(self.learners.execute("put", "g", "k", 1))
        self.serve(self.n2, "put", success=False)
        self.failureResultOf(writing, errors.Refused)

    def test_joins_again_after_silence(self):
        """The old copy serves reads until the new one is current."""
        self.join()
        self.seconds(6)
        self.serve(self.n1, "getStateSnapshot", success=True, snapshot={"last_applied": 5, "state": {"b": 2}})
        self.serve(self.n1, "addLearnerWithSnapshot", success=True)
        self.assertEqual(self.values(), {"a": 1})
        self.append(5, 6, ADD_LEARNER, leader=self.n1)
        self.assertEqual(self.values(), {"b": 2})

    def test_leave_and_stop_notify_leader(self):
        self.join()
        leaving = Deferred.fromCoroutine(self.learners.leave("g"))
        self.serve(self.n1, "removeLearner", success=True)
        self.successResultOf(leaving)
        self.assertEqual((self.append(2, 3, put("a", 2)), self.learners.joined), ([], {}))

        self.join()
        self.learners.stop()
        self.serve(self.n2, "removeLearner", success=True)

    def test_join_failures_name_their_cause(self):
        self.assertIn("no linked node", str(self.failureResultOf(self.learners.join("h", False)).value))
        joining = self.begin_join()
        self.failureResultOf(self.learners.join("g", False), errors.Conflict)
        self.seconds(7)
        self.assertIn("fast sync", str(self.failureResultOf(joining, errors.Unavailable).value))
        self.serve(self.n2, "removeLearner", success=True)

    def test_api_uses_joined_group_without_a_cluster(self):
        core = self.relay.core
        service = SimpleNamespace(learners=self.learners)
        api = MajulaOperations(core.hub, core.router, AdminDispatcher(core.clock), self.fail, lambda: service)

        def request(path, group="g"):
            return Deferred.fromCoroutine(api.execute(path, Caller(name="test"), {"group": group, "key": "a"}))

        joining = request("join_raft_learner_with_fast_sync")
        self.serve(self.n1, "getStateSnapshot", success=True, snapshot={"last_applied": 1, "state": {"a": 1}})
        self.serve(self.n1, "addLearnerWithSnapshot", success=True)
        self.append(1, 2, ADD_LEARNER)
        self.assertEqual(self.successResultOf(joining)["method"], "fast_sync")
        self.assertEqual(self.successResultOf(request("raft/get"))["result"], {"success": True, "value": 1})
        self.failureResultOf(request("raft/get", "other"), errors.Unsupported)

        leaving = request("leave_raft_learner")
        self.serve(self.n1, "removeLearner", success=True)
        self.assertEqual(self.successResultOf(leaving), {"status": "ok", "group": "g"})

    def test_limits(self):
        self.use(learner_bytes_max=1000, started_max=1)
        self.join()
        self.failureResultOf(self.learners.join("h", False), errors.LimitExceeded)
        for index in range(2, 20):
            self.append(index, index + 1, put("a", "x" * 100))
        self.seconds(1)
        self.assertEqual(self.values(), {"a": "x" * 100})

        self.append(20, 20, put("b", "x" * 1000))
        self.seconds(1)
        self.assert_logged("majula.learner_bytes_max")
        self.assertEqual(self.learners.joined, {})
        self.serve(self.n2, "removeLearner", success=True)
