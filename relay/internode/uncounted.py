"""Acknowledges the messages whose senders need no counts, and keeps those senders from outrunning the peers.

Such a message is sent without a query number, so the peers do not answer it. Its sender is acknowledged once it has
been *handed on*: written to the peers' links, or accepted by the server that carries those links. Each of these peers
is reported as ``unsure``, because its sessions have not been counted.

Waiting for counts is also what slows a sender to the pace of the peers. A link's send buffer cannot do that alone,
because Redis accepts frames however slowly their receiver reads. The peers are therefore asked to confirm their
progress now and then. While too many bytes are unconfirmed, every message waits for its counts after all.

Some replies confirm more than a count, and wait for the peers in any case: those to a publication with a history that
is not shared, to a direct message for a device, a session, a procedure or everybody (except from a handler), and to a
row of an outbox table, which is deleted after the reply. So does a push whose permission covers the user but not the
message's name, because the user's nodes must deny it if that name is a procedure.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from twisted.internet.defer import Deferred

from relay.internode.batcher import RecordBatcher
from relay.util.node_ids import NodeMask
from relay.wire.internode import DeliveryTally, Done, NotHandedOn

WINDOWS_PER_QUEUE: Final = 8
"""The window is this much smaller than a link's queue, so senders wait long before anything is dropped."""
PROBES_PER_WINDOW: Final = 4


class UncountedMessages:
    """Decides whether a message may go without counts, and reports when it has been handed on.

    Args:
        probe: Sends a request to every peer, behind all earlier messages, and returns whether all have answered.
    """

    def __init__(self, batcher: RecordBatcher, queue_bytes_max: int, probe: Callable[[], Deferred[bool]]) -> None:
        self._batcher = batcher
        self._probe = probe
        self._window_bytes = queue_bytes_max // WINDOWS_PER_QUEUE
        self._probe_interval_bytes = self._window_bytes // PROBES_PER_WINDOW
        self._confirmed_bytes = 0
        self._is_probing = False

    def admit(self) -> bool:
        """Return whether the peers are keeping up, so that the next message need not wait for their counts."""
        unconfirmed_bytes = self._batcher.sent_bytes - self._confirmed_bytes
        if unconfirmed_bytes > self._probe_interval_bytes and not self._is_probing:
            self._is_probing = True
            # After the flush, so that the probe also confirms the records of this reactor iteration.
            self._batcher.when_sent(0, lambda _: self._send_probe())
        return unconfirmed_bytes <= self._window_bytes

    def _send_probe(self) -> None:
        self._probe().addCallback(self._probe_answered, self._batcher.sent_bytes)

    def _probe_answered(self, have_all_answered: bool, sent_bytes: int) -> None:
        self._is_probing = False
        # A peer that did not answer is probed again, until it has caught up or is lost.
        if have_all_answered:
            self._confirmed_bytes = sent_bytes

    def when_handed_on(self, node_mask: NodeMask, done: Done) -> None:
        """Call ``done`` once the records that are now queued for some peers have been handed on, or have failed."""
        self._batcher.when_sent(node_mask, lambda is_sent: done(tally_without_counts(node_mask if is_sent else None)))


def tally_without_counts(node_mask: NodeMask | None) -> DeliveryTally:
    """Return the outcome of a message that was handed on to some peers, or that could not be if the mask is None."""
    if node_mask is None:
        return DeliveryTally(error=NotHandedOn())
    return DeliveryTally(unsure=node_mask.bit_count())
