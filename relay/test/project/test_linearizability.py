"""Tests for the linearizability checker, using small fixed histories and a brute-force reference implementation."""

from __future__ import annotations

import contextlib
import io
from itertools import permutations
from pathlib import Path

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.models.linearizability import (
    NIL,
    BadHistory,
    Operation,
    linearizable,
    linearizable_by_key,
    main,
    read_history,
    register,
)


def write(value: str, called: int, returned: int | None) -> Operation:
    """Return a write. ``returned`` is None if it never completed."""
    return Operation("write", value, None, called, returned)


def read(value: str, called: int, returned: int | None) -> Operation:
    return Operation("read", None, value, called, returned)


def cas(old: str, new: str, swapped: bool, called: int, returned: int | None) -> Operation:
    return Operation("cas", (old, new), swapped, called, returned)


class HistoryTests(SynchronousTestCase):
    def is_linearizable(self, *operations: Operation) -> bool:
        """Return whether the operations are linearizable on a register that starts empty."""
        return linearizable(operations, NIL, register)

    def test_empty_history_is_linearizable(self) -> None:
        self.assertTrue(self.is_linearizable())

    def test_read_after_write_sees_it(self) -> None:
        self.assertTrue(self.is_linearizable(write("1", 0, 1), read("1", 2, 3)))
        self.assertFalse(self.is_linearizable(write("1", 0, 1), read(NIL, 2, 3)))

    def test_concurrent_read_may_see_either_value(self) -> None:
        self.assertTrue(self.is_linearizable(write("1", 0, 3), read("1", 1, 2)))
        self.assertTrue(self.is_linearizable(write("1", 0, 3), read(NIL, 1, 2)))

    def test_later_read_cannot_see_older_value(self) -> None:
        during = write("1", 0, 9)
        self.assertTrue(self.is_linearizable(during, read(NIL, 1, 2), read("1", 3, 4)))
        self.assertFalse(self.is_linearizable(during, read("1", 1, 2), read(NIL, 3, 4)))

    def test_two_readers_agree_on_the_order(self) -> None:
        writes = (write("1", 0, 2), write("2", 1, 3))
        self.assertTrue(self.is_linearizable(*writes, read("1", 4, 5), read("1", 6, 7)))
        self.assertFalse(self.is_linearizable(*writes, read("1", 4, 5), read("2", 6, 7)))

    def test_an_operation_without_an_answer_may_have_happened(self) -> None:
        """It can take effect at any time after its call, or never, but not twice."""
        lost = write("1", 2, None)
        self.assertTrue(self.is_linearizable(lost, read(NIL, 3, 4), read(NIL, 5, 6)))
        self.assertTrue(self.is_linearizable(lost, read(NIL, 3, 4), read("1", 5, 6)))
        self.assertFalse(self.is_linearizable(lost, read("1", 0, 1)))
        self.assertFalse(self.is_linearizable(lost, read("1", 3, 4), write("2", 5, 6), read("1", 7, 8)))

    def test_compare_and_swap_result_constrains_value(self) -> None:
        self.assertTrue(self.is_linearizable(write("1", 0, 1), cas("1", "2", True, 2, 3), read("2", 4, 5)))
        self.assertFalse(self.is_linearizable(write("1", 0, 1), cas("3", "2", True, 2, 3)))
        self.assertTrue(self.is_linearizable(write("1", 0, 1), cas("3", "2", False, 2, 3), read("1", 4, 5)))
        self.assertFalse(self.is_linearizable(write("1", 0, 1), cas("1", "2", False, 2, 3)))
        self.assertFalse(self.is_linearizable(write("1", 0, 1), cas("1", "2", True, 2, 5), cas("1", "3", True, 3, 4)))

    def test_many_lost_writes_do_not_explode(self) -> None:
        """The cache prevents a set of operations from being tried in every order."""
        lost = [write(str(number % 3), number, None) for number in range(9)]
        reads = [read(str(number % 3), 100 + 2 * number, 101 + 2 * number) for number in range(9)]
        self.assertTrue(self.is_linearizable(*lost, *reads))
        self.assertFalse(self.is_linearizable(*lost, *reads, read("7", 200, 201)))

    def test_keys_are_judged_apart(self) -> None:
        first = Operation("write", "1", None, 0, 1)
        other = Operation("read", None, NIL, 2, 3)
        keys = {id(first): "a", id(other): "b"}
        self.assertFalse(linearizable([first, other], NIL, register))
        self.assertTrue(linearizable_by_key([first, other], lambda operation: keys[id(operation)], NIL, register))


def every_order(operations: list[Operation]) -> bool:
    """The reference implementation: try every order, with every subset of the operations that never returned."""
    finished = [operation for operation in operations if operation.returned is not None]
    pending = [operation for operation in operations if operation.returned is None]
    for chosen in range(1 << len(pending)):
        extra = [operation for number, operation in enumerate(pending) if chosen >> number & 1]
        for order in permutations(finished + extra):
            in_time = all(
                later.returned is None or later.returned > earlier.called
                for position, earlier in enumerate(order)
                for later in order[position + 1 :]
            )
            state: str | None = NIL
            for operation in order:
                state = register(state, operation) if state is not None else None
            if in_time and state is not None:
                return True
    return not finished


@st.composite
def histories(draw: st.DrawFn) -> list[Operation]:
    """Draw up to five operations on two values, which overlap at random."""
    count = draw(st.integers(0, 5))
    moments = draw(st.permutations(range(2 * count)))
    value = st.sampled_from(["0", "1"])
    operations = []
    for number in range(count):
        called, returned = sorted(moments[2 * number : 2 * number + 2])
        end = None if draw(st.integers(0, 4)) == 0 else returned
        action = draw(st.sampled_from(["read", "write", "cas"]))
        if action == "cas":
            operations.append(cas(draw(value), draw(value), draw(st.booleans()), called, end))
        elif action == "write":
            operations.append(write(draw(value), called, end))
        else:
            operations.append(read(draw(st.sampled_from([NIL, "0", "1"])), called, end))
    return operations


class TwinTests(SynchronousTestCase):
    @settings(max_examples=200)
    @given(histories())
    def test_agrees_with_every_order(self, operations: list[Operation]) -> None:
        self.assertIs(linearizable(operations, NIL, register), every_order(operations))


GOOD = """\
INFO  jepsen.util - 0\t:invoke\t:write\t3
INFO  jepsen.util - 1\t:invoke\t:cas\t[3 4]
INFO  jepsen.util - 0\t:ok\t:write\t3
INFO  jepsen.util - 1\t:info\t:cas\t:timed-out
INFO  jepsen.util - 2\t:invoke\t:cas\t[9 1]
INFO  jepsen.util - 2\t:fail\t:cas\t[9 1]
INFO  jepsen.util - 2\t:invoke\t:read\tnil
INFO  jepsen.util - 2\t:ok\t:read\t4
"""


class CommandTests(SynchronousTestCase):
    def run_main(self, verdicts: str) -> tuple[int, str]:
        """Check ``GOOD`` and a history that is not linearizable, and return the exit status and output."""
        folder = Path(self.mktemp())
        folder.mkdir()
        (folder / "etcd_000.log").write_text(GOOD)
        (folder / "etcd_001.log").write_text(GOOD.replace(":read\t4", ":read\t5"))
        (folder / "verdicts.txt").write_text(verdicts)
        output = io.StringIO()
        with contextlib.redirect_stdout(output):
            status = main([str(folder)])
        return status, output.getvalue()

    def test_agreement_prints_only_count(self) -> None:
        self.assertEqual(self.run_main("etcd_000.log true\netcd_001.log false\n"), (0, "2 of 2\n"))

    def test_disagreement_names_history_and_fails(self) -> None:
        self.assertEqual(
            self.run_main("etcd_000.log true\netcd_001.log true\n"),
            (1, "etcd_001.log: found false, verdict true\n1 of 2\n"),
        )

    def test_what_failed_did_not_happen(self) -> None:
        """``:fail`` drops an operation. After ``:info``, or with no completion, it may have happened."""
        operations = read_history([*GOOD.splitlines(), "INFO  jepsen.util - 5\t:invoke\t:write\t1"])
        self.assertEqual(
            [(operation.action, operation.argument, operation.returned) for operation in operations],
            [("write", "3", 2), ("cas", ("3", "4"), None), ("read", "nil", 7), ("write", "1", None)],
        )

    def test_malformed_history_is_rejected(self) -> None:
        line = "INFO  jepsen.util - 0\t:invoke\t:write\t3"
        self.assertRaises(BadHistory, read_history, [line, line])
        self.assertRaises(BadHistory, read_history, [line.replace("invoke", "ok")])
