"""How the nodes stand together: what each says of its links and groups, and what is wrong when all of it is read."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Annotated, Final, Self

from msgspec import structs

from relay.admin.schema.base import NODE, FromNodes, Operation, Reply, Request, field
from relay.admin.schema.cluster import ClusterShown, GroupSeen

KEYS: Final = 1
"""The group whose members all others follow."""
BEHIND_MAX: Final = 1000
"""Entries that a node may lack while writes go on: a few are always on their way."""


class AskStatus(Request, frozen=True, kw_only=True):
    """Ask all nodes."""


class View(Reply, frozen=True, kw_only=True):
    """What one node sees."""

    node: Annotated[str, NODE] = ""
    sees: Annotated[ClusterShown, field(1, "its answer to `cluster.show`")]


class ClusterStatus(FromNodes, frozen=True, kw_only=True):
    """Whether all is well."""

    well: Annotated[bool, field(1, "true: there are no troubles")] = False
    troubles: Annotated[tuple[str, ...], field(2, "what is wrong, a sentence each")] = ()
    views: Annotated[tuple[View, ...], field(3, "what each node sees", "all")] = ()

    def settled(self) -> Self:
        """With the verdict."""
        views = {each.node: each.sees for each in self.views}
        silent = [f"node {each.node} does not answer: {each.why}" for each in self.missing]
        found = tuple(dict.fromkeys([*silent, *_of_links(views), *_of_groups(views)]))
        return structs.replace(self, well=not found, troubles=found)


def _of_links(views: dict[str, ClusterShown]) -> Iterator[str]:
    for node, shown in views.items():
        seen = {each.node: each for each in shown.nodes}
        for other in views.keys() - {node}:
            link = seen.get(other)
            if link is None or not link.up:
                yield f"node {node} does not reach node {other}"
            elif link.via and link.address:
                yield f"node {node} has no direct link to node {other}: messages go through {_listed(link.via)}"


def _of_groups(views: dict[str, ClusterShown]) -> Iterator[str]:
    """Every node's own count matters: it votes, and wins, by the members that it knows."""
    groups = {node: {each.group: each for each in shown.groups} for node, shown in views.items()}
    keys = max((each[KEYS] for each in groups.values() if KEYS in each), key=lambda each: each.applied, default=None)
    numbers = {number for each in groups.values() for number in each}
    for node, shown in views.items():
        if shown.by != "cluster":
            continue
        if keys is None or not shown.begun:
            yield f"node {node} has not begun: it waits for the other founding voters"
        elif node not in (*keys.voters, *keys.learners):
            yield f"node {node} runs, but is not a member of the cluster: it was removed, or has not been added yet"
        else:
            if lacking := sorted(numbers - groups[node].keys()):
                yield f"node {node} does not have the groups {_listed(lacking)} yet"
            for group in groups[node].values():
                yield from _of_group(node, group, keys)
    for number in sorted(numbers):
        copies = {node: each[number] for node, each in groups.items() if number in each}
        committed = max(each.committed for each in copies.values())
        for node, copy in copies.items():
            if committed - copy.applied > BEHIND_MAX:
                yield f"node {node} lacks {committed - copy.applied} entries of group {number}"


def _of_group(node: str, group: GroupSeen, keys: GroupSeen) -> Iterator[str]:
    where = f"group {group.group} on node {node}"
    if not group.voters:
        yield f"{where} waits for its first snapshot"
        return
    if not group.leader:
        yield f"{where} has no leader: it takes no writes"
    if replaced := sorted({*group.voters, *group.outgoing} - set(keys.voters)):
        yield f"{where} still counts node {_listed(replaced)}, which is no voter any more: stop no other node yet"
    if new := sorted(set(keys.voters) - set(group.voters)):
        yield f"{where} does not count the voter {_listed(new)} yet: stop no other node yet"


def _listed(numbers: Iterable[object]) -> str:
    return ", ".join(map(str, numbers))


STATUS: Final = Operation(
    name="cluster.status", about="Ask all nodes about their links and groups, and say what is wrong.",
    request=AskStatus, reply=ClusterStatus, permission="read", repeatable=True, nodes="all",
)  # fmt: skip
