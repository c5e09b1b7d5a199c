"""The catalogue of mutants ("plants"): named, deliberate bugs that each change at most three lines of one module.

They measure how well the simulator finds bugs. ``python -m relay.test.sim --mutants`` applies each one separately, runs
its layer's unit tests, and simulates until the bug is caught or time runs out. Mutants that the unit tests catch are
not counted, because they say nothing about the simulator.

The Raft layers are ``core``, ``groups``, ``kv`` and ``store``. The messaging layers are ``links``, ``directory``,
``moves``, ``slots`` and ``queues``. ``UNIT_TESTS`` lists each layer's unit tests, and ``WORLDS`` lists the simulations
for the messaging layers, and for ``founding``.
"""

from __future__ import annotations

import ast
import hashlib
from dataclasses import dataclass
from typing import Final

from relay.test.sim import (
    plants_core,
    plants_directory,
    plants_founding,
    plants_groups,
    plants_kv,
    plants_links,
    plants_moves,
    plants_queues,
    plants_slots,
    plants_store,
)

LINES_MAX: Final = 3

_CORE: Final = (
    "test_raft_log",
    "test_raft_quorum",
    "test_raft_rules",
    "test_raft_reads",
    "test_raft_paper",
    "test_raft_paper_safety",
    "test_raft_thesis",
    "test_raft_codec",
    "test_raft_scenarios",
)
_GROUPS: Final = ("test_groups", "test_group_changes", "test_group_start")
_KV: Final = ("test_kv", "test_kv_model", "test_kv_groups")
_STORE: Final = ("test_snapshots", "test_wal_groups", "test_wal", "test_wal_crash")
_MESSAGES: Final = ("test_messages", "test_message_presence", "test_message_pulls")
_MOVES: Final = ("test_stalled_links", "test_migration_races", "test_session_migration")
UNIT_TESTS: Final = {
    "core": (*_CORE, *_GROUPS, *_KV),
    "groups": (*_GROUPS, *_KV),
    "kv": (*_KV, *_GROUPS),
    "store": (*_STORE, *_GROUPS, *_KV),
    "links": (*_MESSAGES, *_MOVES),
    "directory": (*_MESSAGES, *_MOVES),
    "moves": _MOVES,
    "slots": ("test_store_replica", "test_slots"),
    "queues": (
        "test_slot_queues",
        "test_queues",
        "test_queue_sessions",
        "test_queue_leases",
        "test_queue_failover",
        "test_session_migration",
    ),
    "founding": ("test_founding",),
}
"""The unit test modules for each layer."""
WORLDS: Final = {
    "links": ("moves", "messages"),
    "directory": ("moves", "messages"),
    "moves": ("moves", "messages", "partitions"),
    "slots": ("slots",),
    "queues": ("queues",),
    "founding": ("founding",),
}
"""The simulations for each messaging layer. The other layers use the Raft simulation."""


@dataclass(frozen=True)
class Plant:
    """A mutant that replaces ``old``, which occurs exactly once in the source of ``module``, with ``new``."""

    name: str
    layer: str
    module: str
    old: str
    new: str

    def apply(self, source: str) -> str:
        """Return the mutated source. Raise ValueError unless ``old`` occurs exactly once."""
        if source.count(self.old) != 1:
            raise ValueError(f"{self.name}: its text stands {source.count(self.old)} times in {self.module}")
        return source.replace(self.old, self.new)

    def lines(self) -> int:
        """Return the number of lines that the mutant changes."""
        old, new = self.old.splitlines(), self.new.splitlines()
        return max(sum(line not in new for line in old), sum(line not in old for line in new))

    def fingerprint(self, source: str) -> str:
        """Return a hash of the mutated module's behaviour. A cached verdict is valid while this stays the same."""
        return hashlib.sha256(behaviour(self.apply(source)).encode()).hexdigest()[:16]


def behaviour(source: str) -> str:
    """Normalize source code, so that a module keeps its verdicts when it is moved or reworded.

    This strips imports, comments, docstrings, layout and human-readable text, meaning any string that contains a space.
    """
    return ast.unparse(_Behaviour().visit(ast.parse(source)))


class _Behaviour(ast.NodeTransformer):
    """Strips the parts of a syntax tree that ``behaviour`` ignores."""

    def visit_Import(self, node: ast.Import) -> ast.Pass:
        return ast.copy_location(ast.Pass(), node)

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.Pass:
        return ast.copy_location(ast.Pass(), node)

    def visit_Expr(self, node: ast.Expr) -> ast.AST:
        if isinstance(node.value, ast.Constant):
            return ast.copy_location(ast.Pass(), node)
        return self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> ast.AST:
        if isinstance(node.func, ast.Name) and node.func.id == "Logger":
            node.keywords = []  # Ignore the logger's namespace.
        return self.generic_visit(node)

    def visit_JoinedStr(self, node: ast.JoinedStr) -> ast.AST:
        if any(isinstance(each, ast.Constant) and " " in str(each.value) for each in node.values):
            return ast.copy_location(ast.Constant(""), node)
        return self.generic_visit(node)

    def visit_Constant(self, node: ast.Constant) -> ast.Constant:
        if isinstance(node.value, str) and " " in node.value:
            return ast.copy_location(ast.Constant(""), node)
        return node


def _collect_plants() -> dict[str, Plant]:
    plants: dict[str, Plant] = {}
    for layer, package, definitions in (
        ("core", "relay.cluster.raft", plants_core.PLANTS),
        ("groups", "relay.cluster", plants_groups.PLANTS),
        ("kv", "relay.keys", plants_kv.PLANTS),
        ("store", "relay.store", plants_store.PLANTS),
        ("links", "relay", plants_links.PLANTS),
        ("directory", "relay", plants_directory.PLANTS),
        ("moves", "relay", plants_moves.PLANTS),
        ("slots", "relay", plants_slots.PLANTS),
        ("queues", "relay", plants_queues.PLANTS),
        ("founding", "relay.cluster", plants_founding.PLANTS),
    ):
        for name, module, old, new in definitions:
            assert name not in plants, name
            plants[name] = Plant(name, layer, f"{package}.{module}", old, new)
    return plants


PLANTS: Final = _collect_plants()
