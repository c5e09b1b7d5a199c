"""What the workers of a node have together: worker 0's stores and queues, and who hears what happens.

================  ====================================================================================================
histories         worker 0 stores and tells each worker that has members (``stores``)
queues            worker 0 leads all of them, as a node of a cluster leads some
last values       in every worker's memory; worker 0 writes them, and tells them to who comes later
occurrences       go to worker 0, which has the webhooks
================  ====================================================================================================
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred
from zope.interface import implementer

from relay.cluster.messages.exchange import Exchange
from relay.cluster.messages.far_history import FarHistory, OwnHistory, Told
from relay.cluster.messages.queue_links import QueueLinks
from relay.cluster.messages.telling import Telling
from relay.cluster.messages.work import Answer, Work
from relay.core.channels.learnt_values import STEP, LearntValues
from relay.core.occurrences import Occurrence
from relay.core.queues.clients import QueueClients
from relay.core.queues.host import QueueHost
from relay.errors import RelayError
from relay.interfaces import IHistory, IQueueNodes, ISharedHistory
from relay.node.capability import Capabilities, Capability
from relay.node.core import Core
from relay.node.stores import Storage
from relay.node.workers.links import Links
from relay.records import LastValue
from relay.wire import kinds

FIRST: Final = 1
"""Worker 0's number on the links."""
HISTORIES: Final = ("memory", "durable")
AGAIN_S: Final = 0.1


@implementer(IQueueNodes)
class Leader(QueueLinks):
    """Worker 0 leads all queues, as soon as ``is_open``."""

    def __init__(self, node: int, exchange: Exchange, is_open: Callable[[], bool]) -> None:
        super().__init__(node, exchange)
        self._is_open = is_open

    def leader(self, realm: str, queue: str) -> int:
        """As ``IQueueNodes``."""
        return FIRST

    def leads(self, realm: str, queue: str) -> bool:
        """As ``IQueueNodes``."""
        return self._node == FIRST and self._is_open()


class Keeping(Capability):
    """``history`` gives those of the core. ``ready`` fires when another worker than 0 is linked and knows what there
    is: whoever subscribed before would miss it."""

    def __init__(self, node: Capabilities) -> None:
        self.ready: Deferred[None] = Deferred()
        assert node.place is not None
        links = node[Links]
        self._node = node
        self._number = node.place.number
        self._core = core = node[Core]
        self._exchange = links.exchange
        self._links = links
        self._histories: dict[str, ISharedHistory] = {}
        work = self._work = links.work
        self._learnt = LearntValues(core.hub, core.router.last_values)
        self._telling = Telling(links.exchange, work, core.hub.wheel, core.router.histories.told)
        (self._follow if self._number else self._serve)(work)
        self._share_queues()
        assert core.hub.moves is not None
        core.hub.moves.share(self._catch_up)

    def history(self, kind: str) -> IHistory:
        """One for all workers."""
        return self._histories[kind]

    def _catch_up(self, then: Callable[[bool], object]) -> None:
        """``then(True)`` when the clients here were told of all that was stored before: the answer comes behind it."""
        if self._number:
            self._work.ask(0, "told", None, None, lambda found, error: then(error is None))
        else:
            then(True)

    # --- queues -------------------------------------------------------------------------------------------------------

    def _share_queues(self) -> None:
        hub, router = self._core.hub, self._core.router
        queues = router.queues
        nodes = Leader(self._number + FIRST, self._exchange, lambda: queues.desk.is_open)
        clients = QueueClients(hub, nodes, queues.hosted, router.behind, self._core.prefix)
        host = QueueHost(hub, nodes, queues)
        nodes.use(host.asked, clients.told)
        queues.join(clients)

        def lost(worker: int) -> None:
            clients.lost(worker + FIRST)
            host.lost(worker + FIRST)
            self._telling.lost(worker)

        def back(worker: int) -> None:
            clients.look()
            if not self._number:
                self._telling.back(worker)

        self._links.follow(lost, back)

    # --- worker 0 -----------------------------------------------------------------------------------------------------

    def _serve(self, work: Work) -> None:
        storage, hub = self._node[Storage], self._core.hub
        stores = storage.stores
        for kind, store in zip(HISTORIES, (stores.history_memory, stores.history_durable), strict=True):
            own = self._histories[kind] = OwnHistory(store, self._telling.tell, self._telling.when_known)
            own.serve(kind, work)

        def seen(worker: int, batch: list[tuple[str, str, int]], answer: Answer) -> None:
            storage.presence.seen(batch)

        def last_seen(worker: int, whom: tuple[str, str], answer: Answer) -> None:
            def found(at: int | RelayError) -> None:
                answer(*((None, at) if isinstance(at, RelayError) else (at, None)))

            storage.presence.last_seen(*whom, found)

        def keep(worker: int, batch: list[LastValue], answer: Answer) -> None:
            if storage.last_values is None:
                answer(None, None)
            else:
                storage.last_values.keep(batch, lambda error: answer(None, error))

        def occurred(worker: int, occurrence: Occurrence, answer: Answer) -> None:
            if hub.on_occurrence is not None:
                hub.on_occurrence(occurrence)

        work.take("told", None, lambda worker, _, answer: answer(None, None))
        work.take("seen", list[tuple[str, str, int]], seen)
        work.take("last seen", tuple[str, str], last_seen)
        work.take("keep values", list[LastValue], keep)
        work.take("occurred", Occurrence, occurred)
        work.take("values", None, lambda worker, _, answer: self._tell_values(worker, None, answer))

    def _tell_values(self, worker: int, left: list[LastValue] | None, answer: Answer) -> None:
        """All last values, in steps."""
        if left is None:
            left = list(self._core.router.last_values.records())
        self._work.tell(worker, "values", left[:STEP])
        if len(left) > STEP:
            self._core.hub.clock.callLater(0, self._tell_values, worker, left[STEP:], answer)
        else:
            answer(None, None)

    # --- the others ---------------------------------------------------------------------------------------------------

    def _follow(self, work: Work) -> None:
        for kind in HISTORIES:
            self._histories[kind] = FarHistory(kind, work, lambda: self._exchange.interest.version)
        told = self._core.router.histories.told

        def stored(worker: int, rows: list[Told], answer: Answer) -> None:
            for row in rows:
                told(*row)

        def values(worker: int, found: list[LastValue], answer: Answer) -> None:
            self._learnt.found(found, _nothing)

        def missed(worker: int, content: None, answer: Answer) -> None:
            """Worker 0 had given this one up: who follows a history comes back and recovers."""
            histories, hub = self._core.router.histories, self._core.hub
            for realm in list(hub.realms.values()):
                kept = [each for each in realm.channels.values() if not each.pattern and histories.plan(each.name)]
                for session in dict.fromkeys(session for each in kept for session in each.members):
                    session.close(kinds.UNAVAILABLE, "this worker did not answer for a while; come back")

        work.take("stored", list[Told], stored)
        work.take("missed", None, missed)
        work.take("values", list[LastValue], values)

    def startService(self) -> None:
        """Ask what there is already."""
        super().startService()
        if self._number:
            self._begin()

    def _begin(self) -> None:
        def told(found: object, error: RelayError | None) -> None:
            if error is None:
                self.ready.callback(None)
            else:
                self._core.hub.wheel.after(AGAIN_S, self._begin)  # the link was lost: not all of it has come

        self._work.ask(0, "values", None, None, told)


def _nothing(*told: Any) -> None:  # Any: whatever it is
    """Nobody waits for it."""
