"""Prints a seeded sample of mutants as JSON. It runs in cosmic-ray's environment, and does not import relay."""

import hashlib
import json
import sys
from pathlib import Path

import parso
from cosmic_ray.ast import ast_nodes
from cosmic_ray.mutating import mutate_code
from cosmic_ray.operators.operator import Operator
from cosmic_ray.plugins import get_operator

TARGETS = (
    "admin/auth.py",
    "admin/dispatcher.py",
    "admin/handlers/revocations.py",
    "core/auth/*.py",
    "core/authorization.py",
    "core/channel_access.py",
    "core/channels/subscribe_access.py",
    "core/channels/subscription_grants.py",
    "core/http_hooks/*.py",
    "core/permissions.py",
    "core/rpc/*_access.py",
    "core/sessions/grant_records.py",
    "core/sessions/rights.py",
    "core/sessions/undelivered.py",
    "core/wamp/meta_visibility.py",
)
COMPARISONS = ("Eq_NotEq", "NotEq_Eq", "Lt_GtE", "LtE_Gt", "Gt_LtE", "GtE_Lt")
STANDARD_OPERATORS = (
    "ReplaceAndWithOr",
    "ReplaceOrWithAnd",
    "ReplaceUnaryOperator_Delete_Not",
    *(f"ReplaceComparisonOperator_{pair}" for pair in COMPARISONS),
)


class ForceCondition(Operator):
    """Makes a condition constant, or takes one operand out of an ``and`` or ``or``.

    This is what a forgotten guard looks like. cosmic-ray only negates conditions, which almost any test notices.
    """

    def __init__(self, value):
        self._value = value

    def _conditions(self, node):
        if node.type == ("and_test" if self._value else "or_test"):
            return node.children[::2]
        if node.type in ("if_stmt", "test", "comp_if"):
            return [child.get_next_sibling() for child in node.children if child in ("if", "elif")]
        return []

    def mutation_positions(self, node):
        for condition in self._conditions(node):
            yield condition.start_pos, condition.end_pos

    def mutate(self, node, index):
        # The condition is still evaluated, which keeps its assignments, its closure variables and all line numbers.
        condition = self._conditions(node)[index]
        condition.get_first_leaf().prefix += "(("
        condition.get_last_leaf().value += ") or True)" if self._value else ") and False)"
        return node

    @classmethod
    def examples(cls):
        return ()


OPERATORS = {name: get_operator(f"core/{name}")() for name in STANDARD_OPERATORS}
OPERATORS |= {f"Force{value}": ForceCondition(value) for value in (True, False)}


def functions_in(scope, prefix=""):
    """Yield the qualified name and the node of each function and method."""
    for function in scope.iter_funcdefs():
        yield prefix + function.name.value, function
    for cls in scope.iter_classdefs():
        yield from functions_in(cls, f"{prefix}{cls.name.value}.")


def find_mutants(path):
    """Yield the possible mutants of a file. Their IDs do not change when other functions are edited."""
    source = path.read_text()
    lines = source.splitlines(keepends=True)
    for name, function in functions_in(parso.parse(source)):
        offset = function.start_pos[0] - 1
        original = "".join(lines[offset : function.end_pos[0] - 1])
        nodes = list(ast_nodes(parso.parse(original)))
        for operator_name, operator in OPERATORS.items():
            positions = [(node, position) for node in nodes for position in operator.mutation_positions(node)]
            for occurrence, (node, position) in enumerate(positions):
                # Exchanging ``and`` and ``or`` also affects the tests that never reach the second operand.
                start, end = (node.parent.start_pos, node.parent.end_pos) if node.type == "keyword" else position
                yield {
                    "id": f"{path}:{name}:{operator_name}:{occurrence}",
                    "path": str(path),
                    "operator": operator_name,
                    "occurrence": occurrence,
                    "offset": offset,
                    "lines": list(range(offset + start[0], offset + end[0] + 1)),
                    "original": original,
                }


def main(seed, count):
    mutants = []
    for pattern in TARGETS:
        paths = sorted(Path("relay").glob(pattern))
        if not paths:
            sys.exit(f"relay/{pattern} does not exist; update TARGETS in {Path(__file__).name}")
        mutants += [mutant for path in paths for mutant in find_mutants(path)]

    mutants.sort(key=lambda mutant: hashlib.sha256(f"{seed}:{mutant['id']}".encode()).digest())
    sample = mutants[: int(count)]
    for mutant in sample:
        mutant["mutated"] = mutate_code(mutant["original"], OPERATORS[mutant["operator"]], mutant["occurrence"])
    json.dump({"population": len(mutants), "mutants": sample}, sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
