"""Property tests that compare Raft quorums and configurations with their plain definitions."""

from __future__ import annotations

from itertools import combinations

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.raft.confchange import Changer, Configuration, Members, check_invariants, restore
from relay.cluster.raft.errors import BadConfChange, RaftInvariantError
from relay.cluster.raft.quorum import (
    EVERY_INDEX,
    VOTE_LOST,
    VOTE_PENDING,
    VOTE_WON,
    committed_index,
    joint_committed_index,
    joint_vote_result,
    vote_result,
)
from relay.cluster.raft.state import _median_match
from relay.cluster.raft.tracker import Inflights, Progress
from relay.cluster.raft.types import ADD_LEARNER_NODE, ADD_NODE, REMOVE_NODE, UPDATE_NODE, ConfChangeSingle
from relay.test.support.clusters.raft_text import describe_conf_changes, parse_conf_changes

voters = st.frozensets(st.integers(1, 8), max_size=6)
acknowledged = st.dictionaries(st.integers(1, 8), st.integers(0, 6))
votes = st.dictionaries(st.integers(1, 8), st.booleans())


def majorities(nodes: frozenset[int]) -> list[set[int]]:
    """Return every subset that has more than half of the nodes."""
    return [
        set(chosen)
        for size in range(len(nodes) // 2 + 1, len(nodes) + 1)
        for chosen in combinations(sorted(nodes), size)
    ]


def committed_by_definition(nodes: frozenset[int], indexes: dict[int, int]) -> int:
    """The greatest index that all of some majority have reached."""
    if not nodes:
        return EVERY_INDEX
    return max(min(indexes.get(node, 0) for node in majority) for majority in majorities(nodes))


def vote_by_definition(nodes: frozenset[int], ballots: dict[int, bool]) -> int:
    """A vote is won if a majority agreed, pending if a majority still can, and otherwise lost."""
    if not nodes or any(all(ballots.get(node) for node in majority) for majority in majorities(nodes)):
        return VOTE_WON
    if any(all(ballots.get(node, True) for node in majority) for majority in majorities(nodes)):
        return VOTE_PENDING
    return VOTE_LOST


class QuorumTests(SynchronousTestCase):
    @settings(max_examples=100)
    @given(voters, acknowledged)
    def test_committed_index_is_highest_on_a_majority(self, nodes: frozenset[int], indexes: dict[int, int]) -> None:
        self.assertEqual(committed_index(nodes, indexes.get), committed_by_definition(nodes, indexes))

    @settings(max_examples=100)
    @given(voters, votes)
    def test_vote_is_won_lost_or_pending(self, nodes: frozenset[int], ballots: dict[int, bool]) -> None:
        self.assertEqual(vote_result(nodes, ballots), vote_by_definition(nodes, ballots))

    @settings(max_examples=100)
    @given(voters, voters, acknowledged, votes)
    def test_joint_quorum_needs_both_majorities(
        self, new: frozenset[int], old: frozenset[int], indexes: dict[int, int], ballots: dict[int, bool]
    ) -> None:
        expected = min(committed_by_definition(new, indexes), committed_by_definition(old, indexes))
        self.assertEqual(joint_committed_index(new, old, indexes.get), expected)
        self.assertEqual(joint_committed_index(old, new, indexes.get), expected)

        halves = {vote_by_definition(new, ballots), vote_by_definition(old, ballots)}
        if VOTE_LOST in halves:
            result = VOTE_LOST
        elif VOTE_PENDING in halves:
            result = VOTE_PENDING
        else:
            result = VOTE_WON
        self.assertEqual(joint_vote_result(new, old, ballots), result)

    @settings(max_examples=100)
    @given(st.lists(st.integers(0, 9), max_size=6))
    def test_the_leaders_own_count(self, matches: list[int]) -> None:
        """The leader's optimized count over ``Progress`` objects agrees with ``committed_index``."""
        members = tuple(Progress(Inflights(1), match=match, next=match + 1) for match in matches)
        indexes = dict(enumerate(matches, 1))
        self.assertEqual(_median_match(members), committed_index(frozenset(indexes), indexes.get))


singles = st.builds(
    ConfChangeSingle,
    st.sampled_from([ADD_NODE, ADD_NODE, ADD_LEARNER_NODE, REMOVE_NODE, UPDATE_NODE]),
    st.integers(0, 6),
)
steps = st.lists(
    st.tuples(st.sampled_from(["simple", "enter", "leave"]), st.booleans(), st.lists(singles, max_size=4)), max_size=12
)


def changer(configuration: Configuration | None = None, progress: Members | None = None) -> Changer:
    return Changer(configuration or Configuration(), progress or {}, 7, 10, 0)


def learners_of(members: Members) -> dict[int, bool]:
    """Every member, and whether it is a learner."""
    return {node: progress.is_learner for node, progress in members.items()}


class ConfigurationTests(SynchronousTestCase):
    @settings(max_examples=100)
    @given(steps)
    def test_changes_keep_configuration_valid(self, sequence: list[tuple[str, bool, list[ConfChangeSingle]]]) -> None:
        current = changer()
        for kind, auto_leave, changes in [("simple", False, [ConfChangeSingle(ADD_NODE, 1)]), *sequence]:
            before, learners = current.configuration, learners_of(current.progress)
            try:
                if kind == "simple":
                    result = current.simple(changes)
                    self.assertLessEqual(len(result[0].incoming ^ before.incoming), 1)
                elif kind == "enter":
                    result = current.enter_joint(auto_leave, changes)
                    self.assertEqual(result[0].outgoing, before.incoming)
                else:
                    result = current.leave_joint()
                    self.assertFalse(result[0].outgoing)
            except BadConfChange:
                self.assertEqual(current.configuration, before)
                self.assertEqual(learners_of(current.progress), learners)
                continue

            current.adopt(result)
            check_invariants(*result)
            self.assertEqual(list(result[1]), sorted(result[1]))
            restored, members = restore(changer(), result[0].conf_state())
            self.assertEqual(restored, result[0])
            self.assertEqual(learners_of(members), learners_of(result[1]))

    @settings(max_examples=100)
    @given(st.frozensets(st.integers(1, 6), min_size=1), singles)
    def test_a_simple_change_keeps_majorities_in_touch(self, before: frozenset[int], single: ConfChangeSingle) -> None:
        """Every old majority overlaps every new majority (thesis 4.1)."""
        members = {node: Progress(Inflights(1)) for node in sorted(before)}
        try:
            after, _progress = changer(Configuration(before), members).simple((single,))
        except BadConfChange:
            return
        for old in majorities(before):
            for new in majorities(after.incoming):
                self.assertTrue(old & new)

    def test_change_notation_round_trips(self) -> None:
        text = "v1 l2 r3 u4"
        self.assertEqual(describe_conf_changes(parse_conf_changes(text)), text)
        self.assertEqual(parse_conf_changes(" "), ())
        for wrong in ("v", "x1", "v-1", "vx", "1"):
            self.assertRaises(BadConfChange, parse_conf_changes, wrong)

    def test_a_configuration_that_contradicts_itself(self) -> None:
        voter = Progress(Inflights(1))
        learner = Progress(Inflights(1), is_learner=True)
        node = frozenset({1})
        for configuration, progress in (
            (Configuration(node), {}),
            (Configuration(node, learners=node), {1: learner}),
            (Configuration(learners=node), {1: voter}),
            (Configuration(outgoing=node, learners=node), {1: learner}),
            (Configuration(node, learners_next=node), {1: voter}),
            (Configuration(node, node, learners_next=node), {1: learner}),
            (Configuration(node, auto_leave=True), {1: voter}),
        ):
            self.assertRaises(BadConfChange, changer(configuration, progress).simple, ())

    def test_unknown_step_is_rejected(self) -> None:
        self.assertRaises(BadConfChange, changer().simple, (ConfChangeSingle(9, 1),))


class InflightsTests(SynchronousTestCase):
    @settings(max_examples=100)
    @given(
        st.integers(1, 4),
        st.integers(0, 20),
        st.lists(
            st.one_of(st.tuples(st.just("add"), st.integers(0, 9)), st.tuples(st.just("free"), st.integers(0, 30)))
        ),
    )
    def test_against_a_list(self, count_max: int, bytes_max: int, operations: list[tuple[str, int]]) -> None:
        """It is full exactly when a limit is reached, and refuses to be filled further."""
        window = Inflights(count_max, bytes_max)
        model: list[tuple[int, int]] = []
        index = 0
        for kind, value in operations:
            full = len(model) >= count_max or (bytes_max > 0 and sum(size for _index, size in model) >= bytes_max)
            self.assertEqual((window.full, window.count()), (full, len(model)))
            if kind == "free":
                window.free_up_to(value)
                model = [message for message in model if message[0] > value]
            elif full:
                self.assertRaises(RaftInvariantError, window.add, index + 1, value)
            else:
                index += 1
                window.add(index, value)
                model.append((index, value))

        window.reset()
        self.assertEqual((window.full, window.count()), (False, 0))
