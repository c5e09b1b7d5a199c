"""Finds the possible mutants of a module, draws a seeded sample, and compiles it into the module's source."""

import ast
import hashlib
import re
from collections import Counter, defaultdict
from dataclasses import dataclass

CONDITION = "condition"
STATEMENT = "statement"

DELETE = "delete"
NEGATE = "negate"
SWAP = "swap and/or"
FORCE_TRUE = "force true"
FORCE_FALSE = "force false"

NEGATED_COMPARISONS = (ast.Eq, ast.NotEq, ast.Lt, ast.LtE, ast.Gt, ast.GtE)
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
LOG_CALL = re.compile(r"(^|[._])log(ger)?\.\w+$")
SWITCHES = "__switches__"


@dataclass
class Mutant:
    """One change to one function.

    Attributes:
        occurrence: Tells apart the function's mutants that apply the same operator to the same code.
        verdict: What the tests have made of it so far.
        killer: The test that has killed it.
    """

    path: str
    function: str
    operator: str
    code: str
    occurrence: int
    line: int
    verdict: str = "not judged"
    killer: str = ""

    @property
    def id(self):
        """Identifies the mutant, even after the lines around it have been edited."""
        return f"{self.path}:{self.function}:{self.operator}:{self.code}:{self.occurrence}"

    @property
    def kind(self):
        return STATEMENT if self.operator == DELETE else CONDITION


def find_mutants(root, path):
    """Return every possible mutant of the module at ``path``, which is relative to ``root``."""
    tree = ast.parse((root / path).read_text("utf-8"))
    return [mutant for mutant, _ in _find_sites(path, tree)]


def draw_sample(population, seed, count):
    """Return ``count`` mutants, half of them statements. Editing one function hardly changes the rest of the sample."""
    shuffled = sorted(population, key=lambda mutant: hashlib.sha256(f"{seed}:{mutant.id}".encode()).digest())
    statements = [mutant for mutant in shuffled if mutant.kind == STATEMENT][: count // 2]
    conditions = [mutant for mutant in shuffled if mutant.kind == CONDITION][: count - len(statements)]
    return sorted(statements + conditions, key=lambda mutant: (mutant.path, mutant.line))


def install_mutants(root, mutants, switches_path):
    """Rewrite the modules below ``root`` so that each mutant is behind the switch with its index in ``mutants``."""
    switches_path.write_bytes(bytes(len(mutants)))
    numbers = {mutant.id: number for number, mutant in enumerate(mutants)}
    header = f"from relay.test.tools.mutation.switches import Switches as {SWITCHES}\n"
    header += f"{SWITCHES} = {SWITCHES}({str(switches_path)!r})"
    for path in {mutant.path for mutant in mutants}:
        tree = ast.parse((root / path).read_text("utf-8"))
        changes = defaultdict(list)
        for mutant, node in _find_sites(path, tree):
            if mutant.id in numbers:
                changes[node].append((mutant.operator, numbers[mutant.id]))
        _SwitchInserter(changes).visit(tree)
        position = next(index for index, node in enumerate(tree.body) if not _must_come_first(node))
        tree.body[position:position] = ast.parse(header).body
        (root / path).write_text(ast.unparse(ast.fix_missing_locations(tree)), "utf-8")


def _must_come_first(statement):
    is_docstring = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
    return is_docstring or (isinstance(statement, ast.ImportFrom) and statement.module == "__future__")


def _find_sites(path, tree):
    """Yield each mutant of a module, with the node that it changes."""
    for name, function in _find_functions(tree):
        occurrences = Counter()
        for operator, node in (*_find_deletions(function), *_find_condition_changes(function)):
            code = ast.unparse(node)
            yield Mutant(path, name, operator, code, occurrences[operator, code], node.lineno), node
            occurrences[operator, code] += 1


def _find_functions(scope, prefix=""):
    for node in scope.body:
        if isinstance(node, FUNCTIONS):
            yield prefix + node.name, node
        elif isinstance(node, ast.ClassDef):
            yield from _find_functions(node, f"{prefix}{node.name}.")


def _find_deletions(function):
    nodes = list(ast.walk(function))
    final = {last for node in nodes if isinstance(node, FUNCTIONS) for last in _find_final_statements(node.body)}
    for node in nodes:
        match node:
            case ast.Expr(value=ast.Call() as call):
                is_deletable = not LOG_CALL.search(ast.unparse(call.func))
            case ast.Expr(value=ast.Await()) | ast.Delete() | ast.Raise():
                is_deletable = True
            case ast.Return():
                is_deletable = node not in final
            case ast.Assign() | ast.AugAssign() | ast.AnnAssign():
                # Any test notices an attribute that was never created, which would only inflate the score.
                is_deletable = function.name != "__init__" and _stores_attribute_or_item(node)
            case _:
                is_deletable = False
        if is_deletable:
            yield DELETE, node


def _find_final_statements(block):
    """Yield the statements after which a block ends."""
    for last in block[-1:]:
        yield last
        if isinstance(last, ast.If | ast.With | ast.AsyncWith | ast.Try):
            branches = [each.body for each in (last, *getattr(last, "handlers", ()))]
            for branch in (*branches, getattr(last, "orelse", [])):
                yield from _find_final_statements(branch)


def _stores_attribute_or_item(assignment):
    targets = (node for node in ast.walk(assignment) if isinstance(node, ast.Attribute | ast.Subscript))
    return any(isinstance(target.ctx, ast.Store) for target in targets)


def _find_condition_changes(function):
    for node in ast.walk(function):
        match node:
            case ast.BoolOp():
                yield SWAP, node
                # Forcing an operand like this takes it out, which is what a forgotten guard looks like.
                operator = FORCE_TRUE if isinstance(node.op, ast.And) else FORCE_FALSE
                yield from ((operator, operand) for operand in node.values)
            case ast.UnaryOp(op=ast.Not()):
                yield NEGATE, node
            case ast.Compare(ops=[comparison]) if isinstance(comparison, NEGATED_COMPARISONS):
                yield NEGATE, node
            case ast.If(test=test) | ast.IfExp(test=test) | ast.comprehension(ifs=[test]):
                yield FORCE_TRUE, test
                yield FORCE_FALSE, test


class _SwitchInserter(ast.NodeTransformer):
    """Wraps nodes in calls to ``Switches``. ``changes`` has the operators and numbers of each node's mutants."""

    def __init__(self, changes):
        self._changes = changes

    def visit(self, node):
        result = self.generic_visit(node)
        # A swap copies the bare expression, so it must be the innermost change.
        for operator, number in sorted(self._changes.get(node, ()), key=lambda change: change[0] != SWAP):
            result = _wrap(result, operator, ast.Constant(number))
        return result


def _wrap(node, operator, number):
    if operator == DELETE:
        return ast.If(_call_switches("reach", number), [ast.Pass()], [node])
    if operator == SWAP:
        swapped = ast.BoolOp(ast.Or() if isinstance(node.op, ast.And) else ast.And(), node.values)
        return ast.IfExp(_call_switches("reach", number), swapped, node)
    if operator == NEGATE:
        return _call_switches("negate", number, node)
    return _call_switches("force", number, node, ast.Constant(operator == FORCE_TRUE))


def _call_switches(method, *arguments):
    return ast.Call(ast.Attribute(ast.Name(SWITCHES, ast.Load()), method, ast.Load()), list(arguments), [])
