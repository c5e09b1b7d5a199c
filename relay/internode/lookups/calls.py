"""Sends a call to a user or session whose process has to be looked up first."""

from __future__ import annotations

from collections.abc import Callable

from relay import errors
from relay.core.hub import error_message
from relay.core.internode.lookups import Listings
from relay.core.internode.outbound import NOT_CONNECTED
from relay.core.rpc.remote_calls import found_no_receiver
from relay.interfaces.links import OnReply
from relay.internode.batcher import RecordBatcher
from relay.internode.interest import HERE, SESSION, Key
from relay.internode.lookups.hosts import HostResolver
from relay.internode.lookups.rounds import LookupRounds
from relay.util.node_ids import NodeMask
from relay.wire.message import Message


class LookupCall:
    """Tries the listed processes in turn, until one has a matching session.

    ``send(node, connected_only, on_reply)`` sends the call to one process, and returns the function for its later
    parts. With ``seeks_connected``, several processes are first all tried with ``connected_only``.
    """

    def __init__(
        self,
        key: Key,
        rounds: LookupRounds,
        hosts: HostResolver,
        batcher: RecordBatcher,
        send: Callable[[NodeMask, bool, OnReply], Callable[..., None]],
        on_reply: OnReply,
        seeks_connected: bool,
    ) -> None:
        self._key = key
        self._rounds = rounds
        self._hosts = hosts
        self._batcher = batcher
        self._send = send
        self._on_reply = on_reply
        self._seeks_connected = seeks_connected
        self._tried_mask = 0
        self._can_retry = True
        self._send_part: Callable[..., None] | None = None
        self._kept_parts: list[Message] | None = []  # for the next process, until one has accepted the call
        self._refusal: Message | None = None

    def start(self) -> None:
        """Look the callee up, and send the call to a process that has not been tried."""
        self._rounds.read(self._key, self._looked_up)

    def send_part(self, part: Message | None = None) -> None:
        """Send the call's next part, or cancel the call if ``part`` is None."""

        def send() -> None:
            if part is not None and self._kept_parts is not None:
                self._kept_parts.append(part)  # ``OutboundRemoteCall`` limits them, and keeps them for as long.
            if self._send_part is not None:
                with self._batcher.sending_now():
                    self._send_part(part)

        if part is None:
            self._can_retry = False
        # The call itself may still be waiting for its lookup, and must not be overtaken.
        self._rounds.when_finished(send)

    def _looked_up(self, listings: Listings) -> None:
        possible_mask = self._hosts.find_possible(listings, self._key, HERE)
        hosts_to_compare = (possible_mask | self._tried_mask).bit_count()
        if self._seeks_connected and (hosts_to_compare == 1 or not possible_mask & ~self._tried_mask):
            # No other process can have a connected session, so a disconnected one will do.
            self._seeks_connected = False
            self._tried_mask = 0

        node_mask = self._hosts.find_known(listings, self._key, HERE) & ~self._tried_mask
        if not node_mask:
            node_mask = possible_mask & ~self._tried_mask
        kind, _, _ = self._key
        if kind == SESSION and not node_mask and not self._tried_mask:
            node_mask = self._hosts.any_peer()
        if not node_mask:
            self._on_reply(self._refusal or error_message(errors.NoReceiver(NOT_CONNECTED), 0))
            return

        first_bit = node_mask & -node_mask
        self._tried_mask |= first_bit
        try:
            with self._batcher.sending_now():
                self._send_part = self._send(first_bit, self._seeks_connected, self._reply_received)
                for part in self._kept_parts or ():
                    self._send_part(part)
        except errors.RelayError as error:
            self._on_reply(error_message(error, 0))

    def _reply_received(self, reply: Message | None) -> None:
        if self._can_retry and reply is not None and found_no_receiver(reply):
            # The callee may have migrated since the lookup, so the table is read again.
            self._refusal = reply
            self._send_part = None
            self.start()
        else:
            self._can_retry = False
            self._kept_parts = None
            self._on_reply(reply)
