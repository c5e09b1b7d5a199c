"""Asks the nodes for their rooms, without letting a frozen node hold up the rooms of the others.

A node whose answer has timed out is *silent*, and no search waits for it. A probe is always pending there, so it counts
again as soon as it wakes.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay import errors
from relay.core.rooms.messages import FindRequest, FindResponse
from relay.util.coroutines import start_coroutine
from relay.util.node_ids import NodeMask
from relay.wire.rooms import JoinCriteria

if TYPE_CHECKING:
    from relay.core.rooms.transport import RoomTransport

log = Logger()

SLOW_S: Final = 0.5
"""How long a request for a named room waits for a node that it can do without."""
_PROBE: Final = FindRequest(JoinCriteria("probe"))
"""No class matches this name, so every version answers at once."""

_Answers = dict[NodeMask, FindResponse | Failure | None]
"""Each node's answer, or None if it has given none."""


class RoomSearch:
    """Sends this node's ``FindRequest`` messages, and remembers which nodes are silent."""

    def __init__(self, nodes: RoomTransport, clock: IReactorTime) -> None:
        self._nodes = nodes
        self._clock = clock
        self._silent: set[NodeMask] = set()

    @property
    def silent_nodes(self) -> Container[NodeMask]:
        """The nodes that are linked, but do not answer."""
        return self._silent

    async def ask_all(self, realm: str, find: FindRequest) -> dict[NodeMask, FindResponse]:
        """Return the responses of the nodes that answer."""
        responses, _ = await self.survey(realm, find)
        return responses

    async def survey(self, realm: str, find: FindRequest) -> tuple[dict[NodeMask, FindResponse], bool]:
        """Return the same as ``ask_all``, and whether it covers every node that may have rooms."""
        was_linked = self._nodes.are_all_reachable()
        answers, finished = self._ask(self._nodes.node_ids_by_mask(), realm, find)
        await finished
        return _responses_of(answers), was_linked and all(map(_is_conclusive, answers.values()))

    async def locate(self, realm: str, find: FindRequest) -> dict[NodeMask, FindResponse]:
        """Like ``ask_all`` for a named room, but wait only briefly for the other nodes once one has it.

        Raises:
            DeadlineExceeded: The room may be on a silent node.
        """
        answers, finished = self._ask(self._nodes.node_ids_by_mask(), realm, find)
        while True:
            # The first answer is not enough, because a room that has just migrated is still listed by its former node.
            await self._wait_briefly(finished)
            responses = _responses_of(answers)
            if any(response.rooms or response.is_set_aside for response in responses.values()):
                return responses
            if finished.called:
                break

        if None in answers.values():
            raise errors.DeadlineExceeded(
                f"a node that may have {find.wish.room} does not answer (rooms.nodes_timeout_s)"
            )
        return responses

    async def is_responsive(self, node: NodeMask, realm: str, is_patient: bool) -> bool:
        """Return False if a node takes longer than ``SLOW_S``, or, if the caller ``is_patient``, is silent."""
        answers, finished = self._ask([node], realm, _PROBE)
        await (finished if is_patient else self._wait_briefly(finished))
        return answers[node] is not None

    def _ask(self, nodes: Iterable[NodeMask], realm: str, find: FindRequest) -> tuple[_Answers, Deferred[Any]]:
        """Return the answers, which fill in as they arrive, and a Deferred that fires when no more are expected."""
        answers: _Answers = dict.fromkeys(nodes)

        def record(answer: FindResponse | Failure, node: NodeMask) -> None:
            if not isinstance(answer, Failure) or answer.type is not errors.DeadlineExceeded:
                answers[node] = answer
            elif node not in self._silent:
                probing = start_coroutine(self._probe_while_silent(node, realm))
                probing.addErrback(lambda failure: log.failure("probing a silent node failed", failure))

        requests = [
            start_coroutine(self._nodes.request(node, realm, find, FindResponse)).addBoth(record, node)
            for node in answers
            if node not in self._silent
        ]
        return answers, DeferredList(requests)

    async def _wait_briefly(self, finished: Deferred[Any]) -> None:
        if finished.called:
            return
        timeout: Deferred[Any] = Deferred()
        timer = self._clock.callLater(SLOW_S, timeout.callback, None)
        await DeferredList([finished, timeout], fireOnOneCallback=True)
        if timer.active():
            timer.cancel()
            timeout.callback(None)  # Otherwise it would remain in a reference cycle with the list.

    async def _probe_while_silent(self, node: NodeMask, realm: str) -> None:
        self._silent.add(node)
        try:
            while True:
                try:
                    await self._nodes.request(node, realm, _PROBE, FindResponse)
                except errors.DeadlineExceeded:
                    continue
                except errors.RelayError:
                    return  # It has answered with an error, or its link has been dropped.
                return
        finally:
            self._silent.remove(node)


def _is_conclusive(answer: FindResponse | Failure | None) -> bool:
    """Return whether a node has listed its rooms, or has said that it hosts none."""
    if isinstance(answer, Failure):
        return isinstance(answer.value, errors.Unsupported)
    return answer is not None


def _responses_of(answers: _Answers) -> dict[NodeMask, FindResponse]:
    """Leave out the nodes that are silent, have left or host no rooms, and raise any unexpected exception."""
    for answer in answers.values():
        if isinstance(answer, Failure) and not isinstance(answer.value, errors.RelayError):
            answer.raiseException()
    return {node: answer for node, answer in answers.items() if isinstance(answer, FindResponse)}
