"""The admin operation that lists the problems that have ended."""

from __future__ import annotations

from collections.abc import Callable

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema._problems import LIST_PROBLEMS, EndedProblem, EndedProblems, ListProblems


class ProblemOperations:
    """Handles ``problem.list``. ``ended_problems`` returns those of this node."""

    def __init__(self, dispatcher: AdminDispatcher, ended_problems: Callable[[], tuple[EndedProblem, ...]]) -> None:
        self._ended_problems = ended_problems
        dispatcher.register(LIST_PROBLEMS, self._list)

    def _list(self, request: ListProblems, caller: Caller) -> EndedProblems:
        caller.require_node_wide()
        return EndedProblems(problems=self._ended_problems())
