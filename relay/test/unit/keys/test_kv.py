"""Tests for each rule and limit of the key-value state machine."""

from __future__ import annotations

from typing import Any

import msgspec
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.cluster.raft.types import Entry
from relay.errors import Gone
from relay.interfaces import IStateMachine
from relay.keys.kv import commands
from relay.keys.kv.elections import decode_leader, leader_key
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv.snapshot import BadSnapshot
from relay.keys.kv_client import KeyValueClient


class MachineTests(SynchronousTestCase):
    """Applies each operation to a state machine as an entry of its own."""

    def setUp(self) -> None:
        self.machine = KeyValueMachine()
        self.index = 0

    def execute(
        self, operation: commands.Operation, client: int = 0, seq: int = 0, ack: int = 0, term: int = 1
    ) -> commands.Result:
        """Apply one command."""
        self.index += 1
        data = commands.encode(commands.Command(operation, client, seq, ack))
        (result,) = self.machine.apply([Entry(index=self.index, term=term, data=data)])
        return result

    def put(self, key: str, value: bytes = b"", lease: int = 0, **more: Any) -> commands.Result:
        return self.execute(commands.Txn((commands.Put(key, value, lease),)), **more)

    def limit(self, **limits: int) -> None:
        """Change the limits."""
        self.execute(commands.SetLimits(commands.Limits(**limits)))

    def keys(self) -> list[str]:
        return [pair.key for pair in self.machine.state.keys.pairs()]


class KeyTests(MachineTests):
    def test_machine_provides_its_interface(self) -> None:
        self.assertIsNotNone(KeyValueClient)  # its module declares the interface
        verifyObject(IStateMachine, self.machine)

    def test_key_tracks_revisions_and_version(self) -> None:
        for key in ("a", "b", "a"):
            self.put(key, b"x")
        self.assertEqual(self.machine.state.keys.get("a"), commands.Pair("a", b"x", 1, 3, 2))
        self.execute(commands.Txn((commands.Delete("a"),)))
        self.put("a", b"y")
        self.assertEqual(self.machine.state.keys.get("a"), commands.Pair("a", b"y", 5, 5, 1))

    def test_compare_and_swap(self) -> None:
        absent = commands.Compare("a", "create", "=", 0)
        self.assertTrue(self.execute(commands.Txn((commands.Put("a", b"1"),), (absent,))).succeeded)
        result = self.execute(commands.Txn((commands.Put("a", b"2"),), (absent,), (commands.Get("a"),)))
        self.assertEqual(
            (result.succeeded, result.revision, result.outputs), (False, 1, (commands.Pair("a", b"1", 1, 1, 1),))
        )
        self.assertTrue(
            self.execute(commands.Txn((commands.Put("a", b"2"),), (commands.Compare("a", "mod", "=", 1),))).succeeded
        )
        self.assertFalse(
            self.execute(
                commands.Txn((commands.Put("a", b"3"),), (commands.Compare("a", "value", "=", b"1"),))
            ).succeeded
        )
        self.assertEqual(self.execute(commands.Txn((), (commands.Compare("a", "value", "=", 1),))).error, "invalid")

    def test_transaction_is_atomic(self) -> None:
        self.put("a", b"1")
        result = self.execute(
            commands.Txn((commands.Put("a", b"2"), commands.Put("b", b"3"), commands.Get("a"), commands.Delete("c")))
        )
        self.assertEqual(result.outputs, (1, 0, commands.Pair("a", b"1", 1, 1, 1), 0))
        self.assertEqual(result.revision, 2)

        for steps in (
            (commands.Put("x", b""), commands.Put("x", b"")),
            (commands.Put("x", b""), commands.Put("$own", b"")),
            (commands.Put("x", b""), commands.DeletePrefix("")),
        ):
            self.assertEqual(self.execute(commands.Txn(steps)).error, "invalid")
        self.assertEqual(
            self.execute(commands.Txn((commands.Put("x", b""), commands.Put("y", b"", 99)))).error, "no_lease"
        )
        self.assertEqual(self.keys(), ["a", "b"])

    def test_range_is_ordered_bounded_and_paged(self) -> None:
        for key in ("a", "a/2", "a/1", "b", "a/\U0010ffff"):
            self.put(key, b"12345")
        keys = []
        next_key = ""
        while True:
            pairs, next_key = self.machine.range("a", next_key, None, 2, 10_000)
            keys += [pair.key for pair in pairs]
            if not next_key:
                break
        self.assertEqual(keys, ["a", "a/1", "a/2", "a/\U0010ffff"])

        pairs, next_key = self.machine.range("a/", "", "a/2", 9, 10_000)
        self.assertEqual(([pair.key for pair in pairs], next_key), (["a/1"], ""))
        pairs, next_key = self.machine.range("", "", None, 9, 6)
        self.assertEqual(([pair.key for pair in pairs], next_key), (["a"], "a/1"))

    def test_prefix_delete_spares_internal_keys(self) -> None:
        lease = self.execute(commands.Grant(1000)).ids[0]
        self.execute(commands.Campaign("job", "me", lease))
        for key in ("a", "ab", "b"):
            self.put(key)
        self.assertEqual(self.execute(commands.Txn((commands.DeletePrefix("a"),))).outputs, (2,))
        self.assertEqual(self.execute(commands.Txn((commands.DeletePrefix(""),))).outputs, (1,))
        self.assertEqual(len(self.keys()), 2)

    def test_key_and_transaction_limits_are_enforced(self) -> None:
        self.limit(
            keys_max=2,
            bytes_max=20,
            key_bytes_max=3,
            value_bytes_max=10,
            txn_operations_max=2,
            delete_keys_max=1,
            result_bytes_max=10,
        )
        self.assertEqual(self.put("ü", b"123456789").error, "")
        self.assertEqual(self.put("üü").error, "limit")
        self.assertEqual(self.put("").error, "limit")
        self.assertEqual(self.put("a", b"12345678901").error, "limit")
        self.assertEqual(self.put("a", b"123456789").error, "full")  # of 20 bytes
        self.assertEqual(self.put("a", b"1").error, "")
        self.assertEqual(self.put("b", b"").error, "full")  # of 2 keys
        self.assertEqual(self.execute(commands.Txn((commands.Get("a"),) * 3)).error, "limit")
        self.assertEqual(self.execute(commands.Txn((commands.Get("a"), commands.Get("ü")))).error, "limit")
        self.assertEqual(self.execute(commands.Txn((commands.DeletePrefix(""),))).error, "limit")
        self.assertEqual(self.keys(), ["a", "ü"])

    def test_oldest_revisions_are_dropped_at_limit(self) -> None:
        self.limit(history_events_max=3)
        self.execute(commands.Txn((commands.Put("a", b""), commands.Put("b", b""))))
        self.put("c")
        self.put("d")
        history = self.machine.state.keys.history
        self.assertEqual([event.pair.key for event in history.events()], ["c", "d"])
        self.assertRaises(Gone, history.events_since, 1, "", 10)

        self.limit(history_bytes_max=300)
        self.put("e", b"x" * 150)
        self.assertEqual([event.pair.key for event in history.events()], ["e"])
        self.put("f", b"x" * 1000)
        self.assertEqual((history.events(), history.compacted), ([], 5))

    def test_unreadable_entry_stops_the_node(self) -> None:
        for data in (b"\x02\x90", b"x", b"\x01", b"\x01\xc1", b"\x01\x91\x92\xa3new\x01"):
            with self.assertRaises(commands.UnreadableCommand):
                self.machine.apply([Entry(index=1, term=1, data=data)])


class LeaseTests(MachineTests):
    def test_lease_lasts_its_length_then_deletes_keys(self) -> None:
        lease = self.execute(commands.Grant(1000)).ids[0]
        self.put("a", lease=lease)
        self.put("b", lease=lease)
        leases = self.machine.state.leases
        self.assertTrue(leases.needs_time_command(0))
        self.execute(commands.AdvanceTime(50_000))
        self.assertFalse(leases.needs_time_command(50_999))
        self.assertTrue(leases.needs_time_command(51_000))

        self.execute(commands.AdvanceTime(50_999))
        self.assertEqual(self.execute(commands.KeepAlive((lease, 77))).ids, (77,))
        self.execute(commands.AdvanceTime(51_500))
        self.execute(commands.AdvanceTime(52_499))
        self.assertEqual(self.keys(), ["a", "b"])

        self.assertEqual(self.execute(commands.AdvanceTime(52_500)).revision, 3)
        self.assertEqual((self.keys(), len(leases)), ([], 0))
        self.assertFalse(leases.needs_time_command(10**9))

    def test_time_never_goes_back(self) -> None:
        self.execute(commands.AdvanceTime(5000))
        lease = self.execute(commands.Grant(1000)).ids[0]
        self.execute(commands.AdvanceTime(10))
        self.execute(commands.AdvanceTime(5999))
        self.assertIsNotNone(self.machine.state.leases.get(lease))
        self.execute(commands.AdvanceTime(6000))
        self.assertIsNone(self.machine.state.leases.get(lease))

    def test_time_of_a_former_leader(self) -> None:
        """A time command counts only in an entry of the term for which it was proposed."""
        lease = self.execute(commands.Grant(1000)).ids[0]
        self.execute(commands.AdvanceTime(5000, 3), term=3)
        self.execute(commands.AdvanceTime(9000, 3), term=4)
        self.execute(commands.AdvanceTime(9000, 4), term=3)
        self.assertIsNotNone(self.machine.state.leases.get(lease))
        self.execute(commands.AdvanceTime(6000, 3), term=3)
        self.assertIsNone(self.machine.state.leases.get(lease))

    def test_key_follows_its_latest_lease(self) -> None:
        first = self.execute(commands.Grant(1000)).ids[0]
        second = self.execute(commands.Grant(1000)).ids[0]
        self.put("a", lease=first)
        self.put("a", lease=second)
        self.put("b", lease=first)
        self.put("b")
        self.assertEqual(self.execute(commands.Revoke(first)).outputs, (0,))
        self.assertEqual(self.execute(commands.Revoke(second)).outputs, (1,))
        self.assertEqual(self.keys(), ["b"])

    def test_lease_renewal_survives_snapshot(self) -> None:
        lease = self.execute(commands.Grant(1000)).ids[0]
        self.execute(commands.AdvanceTime(0))
        self.execute(commands.KeepAlive((lease,)))
        other = KeyValueMachine()
        other.restore(self.machine.snapshot())
        self.machine = other
        self.execute(commands.AdvanceTime(1500))
        self.assertIsNotNone(self.machine.state.leases.get(lease))

    def test_lease_count_and_length_are_limited(self) -> None:
        self.limit(leases_max=1, lease_ttl_ms_min=100, lease_ttl_ms_max=200)
        for ttl_ms in (99, 201):
            self.assertEqual(self.execute(commands.Grant(ttl_ms)).error, "limit")
        self.assertEqual(self.execute(commands.Grant(100)).error, "")
        self.assertEqual(self.execute(commands.Grant(100)).error, "full")
        self.assertEqual(self.execute(commands.KeepAlive((1, 2))).error, "limit")

    def test_renewals_leave_few_stale_deadlines(self) -> None:
        lease = self.execute(commands.Grant(86_400_000)).ids[0]
        for now_ms in range(1000):
            self.execute(commands.KeepAlive((lease,)))
            self.execute(commands.AdvanceTime(now_ms))
        self.assertLess(len(self.machine.state.leases._deadlines), 20)


class SessionTests(MachineTests):
    """Sessions deduplicate retried commands."""

    def setUp(self) -> None:
        super().setUp()
        self.client = self.execute(commands.OpenSession()).ids[0]

    def test_repeated_request_returns_same_result(self) -> None:
        first = self.put("a", b"1", client=self.client, seq=1)
        self.put("a", b"2")
        self.assertEqual(self.put("a", b"1", client=self.client, seq=1), first)
        self.assertEqual(self.machine.state.keys.get("a").value, b"2")
        self.assertEqual(self.put("b", lease=99, client=self.client, seq=2).error, "no_lease")
        self.assertEqual(self.put("b", client=self.client, seq=2).error, "no_lease")

    def test_deduplication_survives_snapshot(self) -> None:
        first = self.put("a", client=self.client, seq=2, ack=1)
        other = KeyValueMachine()
        other.restore(self.machine.snapshot())
        self.machine = other
        self.assertEqual(self.put("a", client=self.client, seq=2), first)
        self.assertEqual(self.put("a", client=self.client, seq=1).error, "forgotten")

    def test_acknowledged_request_number_is_refused(self) -> None:
        """Its result has been discarded, so the machine cannot tell whether it was applied."""
        for seq in (1, 2, 4):
            self.put("a", client=self.client, seq=seq)
        self.put("a", client=self.client, seq=5, ack=3)
        self.assertEqual(self.put("a", client=self.client, seq=2).error, "forgotten")
        self.assertEqual(self.put("a", client=self.client, seq=3).error, "forgotten")
        self.assertEqual(self.put("a", client=self.client, seq=10**15, ack=10**15 - 1).error, "")

    def test_command_without_session_is_not_done(self) -> None:
        self.assertEqual(self.put("a", client=99, seq=1).error, "no_session")
        self.assertEqual(self.execute(commands.CloseSession(self.client), client=self.client, seq=1).error, "")
        self.assertEqual(self.put("a", client=self.client, seq=2).error, "no_session")
        self.assertEqual(self.keys(), [])

    def test_sessions_and_results_are_bounded(self) -> None:
        self.limit(sessions_max=2, session_results_max=2, session_bytes_max=10)
        second = self.execute(commands.OpenSession()).ids[0]
        self.put("a", b"12345678", client=self.client, seq=1)
        self.execute(commands.OpenSession())
        self.assertEqual(self.put("a", client=second, seq=1).error, "no_session")

        self.assertEqual(self.execute(commands.Txn((commands.Get("a"),)), client=self.client, seq=2).error, "")
        self.assertEqual(self.put("b", client=self.client, seq=3).error, "full")
        self.assertEqual(
            self.execute(commands.Txn((commands.Get("a"),)), client=self.client, seq=3, ack=1).error, "full"
        )
        self.assertEqual(self.put("b", client=self.client, seq=3, ack=1).error, "")
        self.assertEqual(self.execute(commands.Txn((commands.Get("a"),)), client=self.client, seq=4, ack=3).error, "")
        self.execute(commands.CloseSession(self.client))
        self.assertEqual(self.machine.state.sessions.bytes, 0)


class BallotTests(MachineTests):
    def setUp(self) -> None:
        super().setUp()
        self.leases = [self.execute(commands.Grant(1000 * n)).ids[0] for n in (1, 2, 3)]
        self.execute(commands.AdvanceTime(0))

    def elected(self, election: str = "job") -> tuple[str, tuple[int, int]] | None:
        """Return the elected candidate and its fencing token, or None."""
        pair = self.machine.state.keys.get(leader_key(election))
        if pair is None:
            return None
        leader = decode_leader(pair.value)
        return leader.candidate, leader.token

    def test_candidates_lead_in_order(self) -> None:
        for candidate, lease in zip("cab", self.leases, strict=True):
            self.execute(commands.Campaign("job", candidate, lease))
        self.assertEqual(self.elected(), ("c", (1, 5)))
        self.execute(commands.Resign("job", "a"), term=2)
        self.assertEqual(self.elected(), ("c", (1, 5)))
        self.execute(commands.Resign("job", "c"), term=2)
        self.assertEqual(self.elected(), ("b", (2, self.index)))
        self.execute(commands.Resign("job", "b"), term=2)
        self.assertIsNone(self.elected())
        self.assertEqual(self.execute(commands.Resign("job", "b")).error, "not_found")

    def test_simultaneous_lease_expiry_elects_a_survivor(self) -> None:
        for candidate, lease in zip("abc", self.leases, strict=True):
            self.execute(commands.Campaign("job", candidate, lease))
        self.execute(commands.AdvanceTime(2000))
        self.assertEqual(self.elected(), ("c", (1, self.index)))

    def test_repeated_candidacy_is_idempotent(self) -> None:
        self.execute(commands.Campaign("job", "a", self.leases[0]))
        revision = self.execute(commands.Campaign("job", "b", self.leases[1])).revision
        self.assertEqual(self.execute(commands.Campaign("job", "a", self.leases[0])).revision, revision)

        self.execute(commands.Campaign("job", "a", self.leases[2]))
        self.assertEqual(self.elected(), ("b", (1, self.index)))
        self.execute(commands.Resign("job", "b", self.leases[1]))
        self.execute(commands.Campaign("job", "a", self.leases[1]))
        self.assertEqual(self.elected(), ("a", (1, self.index)))
        self.assertEqual(self.execute(commands.Resign("job", "a", self.leases[2])).error, "not_found")

    def test_invalid_candidacies_are_refused(self) -> None:
        lease = self.leases[0]
        self.assertEqual(self.execute(commands.Campaign("a/b", "x", lease)).error, "invalid")
        self.assertEqual(self.execute(commands.Campaign("a", "", lease)).error, "invalid")
        self.assertEqual(self.execute(commands.Campaign("a", "x", 99)).error, "no_lease")

        self.limit(candidates_max=1, value_bytes_max=2, bytes_max=120)
        self.assertEqual(self.execute(commands.Campaign("a", "x", lease, b"123")).error, "limit")
        self.assertEqual(self.execute(commands.Campaign("a", "x", lease)).error, "")
        self.assertEqual(self.execute(commands.Campaign("a", "y", lease)).error, "full")
        self.assertEqual(self.execute(commands.Campaign("b", "y", lease)).error, "full")
        self.limit(keys_max=3)
        self.assertEqual(self.execute(commands.Campaign("b", "y", lease)).error, "full")
        self.assertEqual(self.put("$election/a/duty").error, "invalid")


class SnapshotTests(MachineTests):
    def test_corrupt_snapshot_is_rejected(self) -> None:
        self.put("a", b"x" * 20)
        self.execute(commands.OpenSession())
        self.execute(commands.Grant(1000))
        data = b"".join(self.machine.snapshot())
        other = KeyValueMachine()
        for position in range(len(data)):
            damaged = data[:position] + bytes((data[position] ^ 1,)) + data[position + 1 :]
            self.assertRaises(BadSnapshot, other.restore, [damaged])
            self.assertRaises(BadSnapshot, other.restore, [data[:position]])
        self.assertRaises(BadSnapshot, other.restore, [data, data])
        self.assertEqual(other.state.keys.revision, 0)

    def test_snapshot_is_unaffected_by_later_writes(self) -> None:
        for number in range(300):
            self.put(f"key {number:04}", b"v" * 2000)
        lease = self.execute(commands.Grant(1000)).ids[0]
        chunks = self.machine.snapshot()
        expected = list(self.machine.snapshot())
        self.assertGreater(len(expected), 3)
        self.assertLessEqual(max(map(len, expected)), 262_144)

        first_chunks = [next(chunks)]
        self.execute(commands.Txn((commands.DeletePrefix("key"),)))
        self.execute(commands.Revoke(lease))
        self.put("new")
        self.assertEqual([*first_chunks, *chunks], expected)

    def test_watchers_are_notified_of_restore(self) -> None:
        notifications: list[Any] = []
        self.machine.on_change = notifications.append
        self.machine.restore(list(self.machine.snapshot()))
        self.assertEqual(notifications, [None])

    def test_snapshot_of_other_version_is_rejected(self) -> None:
        data = bytearray(b"".join(self.machine.snapshot()))
        data[5] += 1
        self.assertRaises(BadSnapshot, self.machine.restore, [bytes(data)])


class EncodingTests(SynchronousTestCase):
    def test_entry_encoding_is_stable(self) -> None:
        """Logs must stay readable by later versions."""
        command = commands.Command(
            commands.Txn((commands.Put("a", b"1"),), (commands.Compare("a", "mod", "=", 0),)), 7, 2, 1
        )
        self.assertEqual(
            commands.encode(command).hex(), "019494a374786e9194a3707574a161c40131009194a161a36d6f64a13d0090070201"
        )
        self.assertEqual(commands.decode(commands.encode(command)), command)

    def test_limit_field_order_is_stable(self) -> None:
        """Reordering the fields would change the meaning of existing log entries."""
        self.assertEqual(msgspec.structs.fields(commands.Limits)[0].name, "keys_max")
        self.assertEqual(len(msgspec.structs.fields(commands.Limits)), 16)
