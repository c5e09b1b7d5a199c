"""Computes the configuration that results from a Raft membership change.

A simple change adds or removes at most one voter (Raft thesis, section 4.1). Larger changes use joint consensus (thesis
4.3; Raft paper, section 6). The group then passes through a joint configuration with two halves: the new ("incoming")
voters and the old ("outgoing") voters. Every decision needs a majority of each half.

::

    (1 2 3)  ── simple v4 ──▶  (1 2 3 4)
    (1 2 3)  ── enter_joint v4 r1 ──▶  (2 3 4)&&(1 2 3)  ── leave_joint ──▶  (2 3 4)

In the notation ``v1 l2 r3 u4``, the steps are: make node 1 a voter, make node 2 a learner, remove node 3 and update
node 4. Changes are computed on a copy of the configuration, so an invalid change has no effect.

A node cannot be both a voter and a learner. If a voter is demoted during joint consensus, it still votes in the
outgoing half. It is therefore listed in ``learners_next``, and becomes a learner when joint consensus ends.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from relay.cluster.raft.errors import BadConfChange
from relay.cluster.raft.quorum import describe_joint_voters, describe_voters
from relay.cluster.raft.tracker import Inflights, Progress
from relay.cluster.raft.types import (
    ADD_LEARNER_NODE,
    ADD_NODE,
    NONE,
    REMOVE_NODE,
    UPDATE_NODE,
    ConfChangeSingle,
    ConfState,
)


class Configuration(msgspec.Struct, frozen=True):
    """The voters and learners of a Raft group."""

    incoming: frozenset[int] = frozenset()
    """The voters, or the new voters in a joint configuration. Disjoint from ``learners``."""
    outgoing: frozenset[int] = frozenset()
    """The voters being replaced; empty unless the configuration is joint. Disjoint from ``learners``."""
    learners: frozenset[int] = frozenset()
    """Nodes that receive the log but do not count towards a quorum."""
    learners_next: frozenset[int] = frozenset()
    """The nodes in ``outgoing`` that will become learners when the group leaves the joint configuration."""
    auto_leave: bool = False
    """Whether the leader automatically ends the joint configuration after applying it.

    This is always False in a configuration that is not joint.
    """

    def __str__(self) -> str:
        text = "voters=" + describe_joint_voters(self.incoming, self.outgoing)
        if self.learners:
            text += " learners=" + describe_voters(self.learners)
        if self.learners_next:
            text += " learners_next=" + describe_voters(self.learners_next)
        return text + " autoleave" if self.auto_leave else text

    def voters(self) -> list[int]:
        """Return all voters, both incoming and outgoing, in sorted order."""
        return sorted(self.incoming | self.outgoing)

    def conf_state(self) -> ConfState:
        """Convert to the form that is stored in snapshots."""
        return ConfState(
            tuple(sorted(self.incoming)),
            tuple(sorted(self.learners)),
            tuple(sorted(self.outgoing)),
            tuple(sorted(self.learners_next)),
            self.auto_leave,
        )


Members = dict[int, Progress]
"""Maps each member's ID to its replication progress, in order of ID."""


class Changer:
    """Computes the effect of a membership change on the configuration and on the members' replication progress."""

    __slots__ = (
        "_incoming",
        "_inflight_bytes_max",
        "_inflight_max",
        "_learners",
        "_learners_next",
        "_outgoing",
        "_progress",
        "configuration",
        "last_index",
        "progress",
    )

    def __init__(
        self,
        configuration: Configuration,
        progress: Members,
        last_index: int,
        inflight_max: int,
        inflight_bytes_max: int,
    ) -> None:
        self.configuration = configuration
        self.progress = progress
        # The index at which a new member is first probed.
        self.last_index = last_index
        self._inflight_max = inflight_max
        self._inflight_bytes_max = inflight_bytes_max
        # Working copies, valid only during a change.
        self._incoming: set[int] = set()
        self._outgoing: frozenset[int] = frozenset()
        self._learners: set[int] = set()
        self._learners_next: set[int] = set()
        self._progress: Members = {}

    def simple(self, changes: Iterable[ConfChangeSingle]) -> tuple[Configuration, Members]:
        """Apply a change of at most one voter, so that old and new majorities always overlap (thesis 4.1)."""
        self._begin()
        if self._outgoing:
            raise BadConfChange("can't apply simple config change in joint config")
        self._apply(changes)
        if len(self._incoming ^ self.configuration.incoming) > 1:
            raise BadConfChange("more than one voter changed without entering joint config")
        return self._finish(auto_leave=False)

    def enter_joint(self, auto_leave: bool, changes: Iterable[ConfChangeSingle]) -> tuple[Configuration, Members]:
        """Enter a joint configuration, in which both the old and the new voters must agree (thesis 4.3).

        The current voters become ``outgoing``, and ``changes`` are applied to ``incoming``.
        """
        self._begin()
        if self._outgoing:
            raise BadConfChange("config is already joint")
        if not self._incoming:
            raise BadConfChange("can't make a zero-voter config joint")
        self._outgoing = frozenset(self._incoming)
        self._apply(changes)
        return self._finish(auto_leave)

    def leave_joint(self) -> tuple[Configuration, Members]:
        """Leave the joint configuration, keeping only the new voters (C_new in the thesis).

        Nodes that are no longer voters or learners are removed.
        """
        self._begin()
        if not self._outgoing:
            raise BadConfChange("can't leave a non-joint config")

        for node in self._learners_next:
            self._learners.add(node)
            self._progress[node].is_learner = True
        self._learners_next.clear()

        for node in self._outgoing:
            if node not in self._incoming and node not in self._learners:
                del self._progress[node]
        self._outgoing = frozenset()
        return self._finish(auto_leave=False)

    def adopt(self, result: tuple[Configuration, Members]) -> None:
        """Use the result of one change as the starting point for the next."""
        self.configuration, self.progress = result

    def _begin(self) -> None:
        check_invariants(self.configuration, self.progress)
        self._incoming = set(self.configuration.incoming)
        self._outgoing = self.configuration.outgoing
        self._learners = set(self.configuration.learners)
        self._learners_next = set(self.configuration.learners_next)
        self._progress = {node: progress.clone() for node, progress in self.progress.items()}

    def _finish(self, auto_leave: bool) -> tuple[Configuration, Members]:
        configuration = Configuration(
            frozenset(self._incoming),
            self._outgoing,
            frozenset(self._learners),
            frozenset(self._learners_next),
            auto_leave,
        )
        progress = {node: self._progress[node] for node in sorted(self._progress)}
        check_invariants(configuration, progress)
        return configuration, progress

    def _apply(self, changes: Iterable[ConfChangeSingle]) -> None:
        for change in changes:
            if change.node_id == NONE:
                # The application cancelled this step by setting the ID to zero.
                continue
            if change.type == ADD_NODE:
                self._make_voter(change.node_id)
            elif change.type == ADD_LEARNER_NODE:
                self._make_learner(change.node_id)
            elif change.type == REMOVE_NODE:
                self._remove(change.node_id)
            elif change.type != UPDATE_NODE:
                raise BadConfChange(f"unexpected conf type {change.type}")
        if not self._incoming:
            raise BadConfChange("removed all voters")

    def _make_voter(self, node: int) -> None:
        progress = self._progress.get(node)
        if progress is None:
            self._add(node, is_learner=False)
            return
        progress.is_learner = False
        self._learners.discard(node)
        self._learners_next.discard(node)
        self._incoming.add(node)

    def _make_learner(self, node: int) -> None:
        progress = self._progress.get(node)
        if progress is None:
            self._add(node, is_learner=True)
            return
        if progress.is_learner:
            return

        self._remove(node)
        self._progress[node] = progress
        if node in self._outgoing:
            self._learners_next.add(node)
        else:
            progress.is_learner = True
            self._learners.add(node)

    def _remove(self, node: int) -> None:
        if node not in self._progress:
            return
        self._incoming.discard(node)
        self._learners.discard(node)
        self._learners_next.discard(node)
        if node not in self._outgoing:
            del self._progress[node]

    def _add(self, node: int, is_learner: bool) -> None:
        if is_learner:
            self._learners.add(node)
        else:
            self._incoming.add(node)

        # Probe from the end of our log. Count the node as active, so that an immediate quorum check does not depose us
        # before it has had a chance to respond.
        self._progress[node] = Progress(
            Inflights(self._inflight_max, self._inflight_bytes_max),
            next=max(self.last_index, 1),
            is_learner=is_learner,
            active=True,
        )


def check_invariants(configuration: Configuration, progress: Members) -> None:
    """Raise :class:`BadConfChange` if the configuration and the progress map are inconsistent."""
    outgoing = configuration.outgoing
    for node in sorted(configuration.incoming | outgoing | configuration.learners | configuration.learners_next):
        if node not in progress:
            raise BadConfChange(f"no progress for {node}")

    for node in sorted(configuration.learners_next):
        if node not in outgoing:
            raise BadConfChange(f"{node} is in LearnersNext, but not Voters[1]")
        if progress[node].is_learner:
            raise BadConfChange(f"{node} is in LearnersNext, but is already marked as learner")

    for node in sorted(configuration.learners):
        if node in outgoing:
            raise BadConfChange(f"{node} is in Learners and Voters[1]")
        if node in configuration.incoming:
            raise BadConfChange(f"{node} is in Learners and Voters[0]")
        if not progress[node].is_learner:
            raise BadConfChange(f"{node} is in Learners, but is not marked as learner")

    if not outgoing and configuration.auto_leave:
        raise BadConfChange("AutoLeave must be false when not joint")


def restore(changer: Changer, state: ConfState) -> tuple[Configuration, Members]:
    """Rebuild the configuration that ``state`` describes, by applying changes to an empty ``changer``."""
    changes = [ConfChangeSingle(REMOVE_NODE, node) for node in state.voters_outgoing]
    changes += [ConfChangeSingle(ADD_NODE, node) for node in state.voters]
    changes += [ConfChangeSingle(ADD_LEARNER_NODE, node) for node in state.learners]
    changes += [ConfChangeSingle(ADD_LEARNER_NODE, node) for node in state.learners_next]

    if not state.voters_outgoing:
        for change in changes:
            changer.adopt(changer.simple((change,)))
    else:
        # Build the outgoing half as a simple configuration, then enter the joint one with all other changes.
        for node in state.voters_outgoing:
            changer.adopt(changer.simple((ConfChangeSingle(ADD_NODE, node),)))
        changer.adopt(changer.enter_joint(state.auto_leave, changes))
    return changer.configuration, changer.progress
