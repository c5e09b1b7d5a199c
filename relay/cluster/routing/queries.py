"""What other nodes were asked, and have not all answered.

    begin(nodes) ─▶ waiting for each ──answered──▶ done(question)
                        │ refused: ``error`` is kept     │ lost, or no answer in time: ``unsure`` + 1

A question is a number on all links to which it went. Answers are counts (sessions addressed and reached) or things.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from relay.errors import RelayError
from relay.util.timer_wheel import TimerWheel

Heard = Callable[[int, Any], object]  # Any: what was asked for

NUMBER_MAX: Final = 0xFFFF_FFFF


class PendingQuery:
    """``waiting``: the nodes that have not answered, as bits. ``answers``: by the bit of each node that gave one."""

    __slots__ = ("addressed", "answers", "done", "error", "heard", "patient", "reached", "unsure", "waiting")

    def __init__(self, nodes: int, done: Callable[[PendingQuery], object], heard: Heard | None, patient: bool) -> None:
        self.patient = patient
        self.waiting = nodes
        self.done = done
        self.heard = heard
        self.addressed = 0
        self.reached = 0
        self.unsure = 0
        self.error: RelayError | None = None
        self.answers: dict[int, Any] = {}  # Any: what was asked for


class PendingQueries:
    """One per node. ``answer_s``: how long an answer is waited for, to a fifth of it."""

    def __init__(self, wheel: TimerWheel, answer_s: float) -> None:
        self.unsure = 0  # answers that never came
        self._wheel = wheel
        self._step_s = answer_s / 5
        self._open: dict[int, PendingQuery] = {}
        self._last = 0
        self._asked: deque[int] = deque([0] * 5)
        """The last number at each of the last five looks: no clock for each question."""
        self._looks = False

    def __len__(self) -> int:
        return len(self._open)

    def number(self) -> int:
        """One that no open question has."""
        number = self._last % NUMBER_MAX + 1
        while number in self._open:
            number = number % NUMBER_MAX + 1
        self._last = number
        return number

    def begin(
        self, number: int, nodes: int, done: Callable[[PendingQuery], object], heard: Heard | None = None,
        patient: bool = False,
    ) -> None:  # fmt: skip
        """``nodes`` are asked; ``done`` is called once, when all have answered or are given up, ``heard`` with the node
        and its answer for each that comes. ``patient``: they are given up only when they are lost."""
        self._open[number] = PendingQuery(nodes, done, heard, patient)
        if not self._looks:
            self._looks = True
            self._wheel.after(self._step_s, self._look)

    def counted(self, bit: int, number: int, addressed: int, reached: int) -> None:
        """The node ``bit`` says how many sessions it was for, and how many it reached."""
        question = self._open.get(number)
        if question is not None and question.waiting & bit:
            question.addressed += addressed
            question.reached += reached
            self._heard(number, question, bit)

    def answered(self, bit: int, number: int, answer: Any) -> None:  # Any: what was asked for
        """The node ``bit`` gave an answer, or a ``RelayError``."""
        question = self._open.get(number)
        if question is None or not question.waiting & bit:
            return
        if isinstance(answer, RelayError):
            question.error = answer
        else:
            question.answers[bit] = answer
            if question.heard is not None:
                question.heard(bit, answer)
        self._heard(number, question, bit)

    def lost(self, bit: int) -> None:
        """The node ``bit`` is lost: nobody knows what it did."""
        for number, question in list(self._open.items()):
            if question.waiting & bit:
                question.unsure += 1
                self._heard(number, question, bit)

    def _heard(self, number: int, question: PendingQuery, bit: int) -> None:
        question.waiting &= ~bit
        if not question.waiting:
            self._end(number, question)

    def _end(self, number: int, question: PendingQuery) -> None:
        del self._open[number]
        self.unsure += question.unsure
        question.done(question)

    def _look(self) -> None:
        """Give up the nodes that have not answered: whoever was asked before the look five ago."""
        self._asked.append(self._last)
        oldest = self._asked.popleft()
        for number, question in list(self._open.items()):
            # Oldest first: a dict keeps the order. Numbers begin again some day, so this is no plain comparison.
            if (oldest - number) % NUMBER_MAX > NUMBER_MAX // 2:
                break
            if not question.patient:
                question.unsure += question.waiting.bit_count()
                self._end(number, question)
        self._looks = bool(self._open)
        if self._looks:
            self._wheel.after(self._step_s, self._look)
        else:
            self._asked = deque([self._last] * 5)
