"""The WAMP dealer role: routes calls for one client, as both caller and callee.

If every callee answers ``wamp.error.unavailable``, on whichever node, the caller gets
``wamp.error.no_available_callee``. A call that cannot be rerouted gets the callee's own error.

If a callee's node does not answer ``force_reregister``, the callee stays, and the conflicting registration fails with
``wamp.error.procedure_already_exists``. A retry succeeds once the other nodes have dropped their links to that node. If
it then returns, either the old or the new callee loses its registration.

An invocation, result or error that exceeds the size that a RawSocket client has announced fails its call with
``wamp.error.payload_size_exceeded``. If it is a progressive result, the call is also cancelled.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay import errors
from relay.dialects.wamp import codes
from relay.dialects.wamp import errors as wamp_errors
from relay.dialects.wamp.broker import NOTHING, Requested
from relay.dialects.wamp.match_table import MatchEntry, MatchTable, build_entry, prefix_of
from relay.dialects.wamp.messages import Call, CallOptions, Cancel, Error, Register, Unregister, Yield, YieldOptions
from relay.dialects.wamp.messages import RegisterOptions as WampRegisterOptions
from relay.dialects.wamp.uris import EXACT, RESERVED_PREFIX
from relay.wire import kinds
from relay.wire._call_fields import FROM_WAMP
from relay.wire.contracts import DISCLOSE
from relay.wire.control import STANDBY
from relay.wire.handshake import RegisterOptions
from relay.wire.message import Fields, Message

if TYPE_CHECKING:
    from relay.dialects.wamp.encoded_message import EncodedMessage
    from relay.dialects.wamp.protocol import WampProtocol

NO_OPTIONS: Final = CallOptions()
NO_YIELD_OPTIONS: Final = YieldOptions()
PROGRESS: Final = "wamp.progress"
"""The metadata key that marks a call whose caller accepts progressive results."""
SHORT_MS: Final = 100
"""A call timeout below this many milliseconds triggers a warning, because the client probably meant seconds."""
KILL: Final = "kill"
KILL_NO_WAIT: Final = "killnowait"
MODES: Final = ("skip", KILL_NO_WAIT, KILL)
SINGLE: Final = "single"
POLICIES: Final = {
    SINGLE: "single",
    "roundrobin": "round_robin",
    "random": "random",
    "first": "first",
    "last": "last",
}


class Dealer:
    """Handles one client's calls and registrations.

    Attributes:
        procedures: The client's registrations.
        calls: Maps the request ID of each pending call to the core's sequence number.
        interruptible: Whether the client accepts INTERRUPT.
        revocable: Whether the client supports registration revocation.
        progressive_calls: Whether the client accepts progressive invocations.
        discards_cancelled: Whether the client forgets a call as soon as it cancels it, as autobahn-js does. Such a
            client treats a later response as a protocol violation.
        _progressive_requests: The sequence number and procedure name of each progressive call, by request ID. An entry
            remains until the last part arrives, so that late parts of a finished call can be dropped.
    """

    __slots__ = (
        "_progressive_requests",
        "calls",
        "discards_cancelled",
        "interruptible",
        "procedures",
        "progressive_calls",
        "revocable",
        "wamp",
    )

    def __init__(self, wamp: WampProtocol) -> None:
        self.wamp = wamp
        self.procedures = MatchTable()
        self.calls: dict[int, int] = {}
        self.interruptible = False
        self.progressive_calls = False
        self._progressive_requests: dict[int, tuple[int, str]] = {}
        self.discards_cancelled = False
        self.revocable = False

    # --- from the caller ------------------------------------------------------------------------------------------

    def call(self, message: Call) -> Requested:
        """Handle CALL."""
        wamp = self.wamp
        request = message.request
        options = message.options or NO_OPTIONS
        if request in self._progressive_requests:
            return self._continue_call(message, options)

        is_meta_procedure = message.procedure.startswith(RESERVED_PREFIX)
        if is_meta_procedure:
            handled = wamp.session_procedures.call(message)
            if handled is not None:
                return handled
        try:
            name = f"${message.procedure}" if is_meta_procedure else wamp.spelling.name_of(message.procedure)
        except errors.BadName as error:
            wamp.refuse(Call, request, wamp_errors.INVALID_URI, str(error))
            return NOTHING

        body, codec, original = wamp.serializer.body(message.args, message.kwargs, options.enc_algo is not None)
        timeout_ms = int(wamp.setting.limits.deadline_s_max * 1000)
        if options.timeout:
            unit_ms = 1000 if wamp.setting.listener.wamp.timeout_unit == "s" else 1
            if unit_ms == 1 and options.timeout < SHORT_MS:
                wamp.setting.warn(
                    "timeout",
                    f"a WAMP client calls {message.procedure!r} with a timeout of {options.timeout:g} ms; if it means "
                    "seconds, set wamp.timeout_unit of the listener to s",
                )
            timeout_ms = int(min(options.timeout * unit_ms, timeout_ms)) or timeout_ms

        fields: dict[int, Any] = {kinds.DEADLINE_MS: timeout_ms, FROM_WAMP: True}
        if options.receive_progress or options.disclose_me or not options.ordinary:
            fields[kinds.METADATA] = self._metadata(options)
        if original:
            fields = wamp.with_original(fields, original)

        seq = self.calls[request] = wamp.requests.add(Call, request, options.receive_progress)
        if options.progress:
            self._track_progressive_call(request, seq, name)
        return (Message(kinds.PULL, name, body, codec, kinds.MORE if options.progress else 0, seq, fields),)

    def _track_progressive_call(self, request: int, seq: int, name: str) -> None:
        """Remember a call whose further parts will follow. At the limit, evict the oldest call that has ended."""
        if len(self._progressive_requests) >= self.wamp.setting.limits.pending_pulls_max:
            for earlier_request, (earlier_seq, _) in self._progressive_requests.items():
                if self.calls.get(earlier_request) != earlier_seq:
                    del self._progressive_requests[earlier_request]
                    break
        self._progressive_requests[request] = (seq, name)

    def _continue_call(self, message: Call, options: CallOptions) -> Requested:
        """Forward the next part of a progressive call, or drop it if the call has ended."""
        request = message.request
        seq, name = self._progressive_requests[request]
        if not options.progress:
            del self._progressive_requests[request]
        if self.calls.get(request) != seq:
            return NOTHING

        body, codec, original = self.wamp.serializer.body(message.args, message.kwargs, options.enc_algo is not None)
        fields: Fields = {kinds.LATER_PART: True}  # The call may still end while this part waits for a hook or a store.
        if not options.ordinary:
            fields[kinds.METADATA] = self._metadata(options)
        if original:
            fields = self.wamp.with_original(fields, original)
        return (Message(kinds.PULL, name, body, codec, kinds.MORE if options.progress else 0, seq, fields),)

    def _metadata(self, options: CallOptions) -> dict[str, str]:
        """Convert call options to metadata for the callee."""
        metadata = options.metadata()
        if options.receive_progress:
            metadata[PROGRESS] = "1"
        if options.disclose_me:
            metadata[DISCLOSE] = self.wamp.identity.known_as
        return metadata

    def cancel(self, message: Cancel) -> Requested:
        """Handle CANCEL. Cancelling a call that has already completed is not an error."""
        wamp = self.wamp
        seq = self.calls.get(message.request)
        mode = KILL_NO_WAIT
        if message.options is not None and message.options.mode:
            mode = message.options.mode
        if seq is None:
            return NOTHING
        if mode not in MODES:
            raise errors.RemoteProtocolError(f"mode: one of {', '.join(MODES)}, not {mode!r}")

        if self.discards_cancelled and mode != KILL:
            del self.calls[message.request]
            wamp.requests.pop(seq)
        return (Message(kinds.CANCEL, seq=seq, fields=None if mode == KILL_NO_WAIT else {kinds.CANCEL_MODE: mode}),)

    # --- from the callee ------------------------------------------------------------------------------------------

    def register(self, message: Register) -> Requested:
        """Handle REGISTER."""
        wamp = self.wamp
        options = message.options or WampRegisterOptions()
        invoke = options.invoke or SINGLE
        try:
            registration = build_entry(message.procedure, options.match, wamp.spelling)
            if invoke not in POLICIES and invoke != STANDBY:  # The core decides who may use that one.
                raise errors.BadBody(f"invoke: one of {', '.join(POLICIES)}, not {invoke!r}")
        except errors.RelayError as error:
            wamp.refuse(Register, message.request, wamp_errors.URIS[error.code], str(error))
            return NOTHING
        if self.procedures.get(registration.id) is not None:
            wamp.write_message(codes.REGISTERED, message.request, registration.id)
            return NOTHING

        registration_options = RegisterOptions(POLICIES.get(invoke, invoke), concurrency=options.concurrency or 0)
        body = b"" if registration_options == RegisterOptions() else msgspec.json.encode(registration_options)
        self.procedures.add_pending(registration)
        seq = wamp.requests.add(Register, message.request, registration)
        fields = prefix_of(registration)
        if options.force_reregister:
            fields = (fields or {}) | {kinds.TAKE_OVER: True}
        return (Message(kinds.REGISTER, registration.name, body, kinds.JSON, 0, seq, fields),)

    def unregister(self, message: Unregister) -> Requested:
        """Handle UNREGISTER."""
        registration = self.procedures.remove(message.registration)
        if registration is None:
            self.wamp.refuse(Unregister, message.request, wamp_errors.NO_SUCH_REGISTRATION, "no such registration")
            return NOTHING
        seq = self.wamp.requests.add(Unregister, message.request)
        return (Message(kinds.UNREGISTER, registration.name, seq=seq, fields=prefix_of(registration)),)

    def handle_yield(self, message: Yield) -> Requested:
        """Handle YIELD, which carries a final or progressive result."""
        options = message.options or NO_YIELD_OPTIONS
        body, codec, original = self.wamp.serializer.body(message.args, message.kwargs, options.enc_algo is not None)
        fields: Fields | None = None if options.ordinary else {kinds.METADATA: options.metadata()}
        if original:
            fields = self.wamp.with_original(fields, original)
        return (Message(kinds.REPLY, "", body, codec, kinds.MORE if options.progress else 0, message.request, fields),)

    def handle_error(self, message: Error) -> Requested:
        """Handle an ERROR for a failed invocation."""
        if message.request_type != codes.INVOCATION:
            raise errors.RemoteProtocolError(f"ERROR for a message of type {message.request_type}")

        details = message.details or NO_YIELD_OPTIONS
        (args, kwargs), original = self.wamp.serializer.convert(message.args, message.kwargs)
        if details.enc_algo is not None:
            args = b"[%b]" % args
        body, codec = wamp_errors.pack(message.error, (args, kwargs))

        fields: Fields = {kinds.ERROR_CODE: errors.APPLICATION_CODE_MIN}
        if message.error == wamp_errors.UNAVAILABLE:
            fields[kinds.DECLINED] = True
        if not details.ordinary:
            fields[kinds.METADATA] = details.metadata()
        elif original:
            fields = self.wamp.with_original(fields, original)
        return (Message(kinds.ERROR, "", body, codec, 0, message.request, fields),)

    def reject(self, message: Call | Yield | Error, error: errors.BadBody) -> Requested:
        """Fail the call that ``message`` belongs to, because its payload cannot be converted."""
        if not isinstance(message, Call):
            fields: Fields = {kinds.ERROR_CODE: errors.APPLICATION_CODE_MIN}
            body, codec = wamp_errors.pack(wamp_errors.uri_for(error.code), (msgspec.json.encode([str(error)]), b""))
            return (Message(kinds.ERROR, "", body, codec, 0, message.request, fields),)

        self.wamp.refuse(Call, message.request, wamp_errors.uri_for(error.code), str(error))
        seq = self.calls.pop(message.request, None)
        if seq is None:
            return NOTHING
        # Earlier parts of a progressive call have already reached the callee.
        self.wamp.requests.pop(seq)
        return (Message(kinds.CANCEL, seq=seq),)

    def drop_answer(self, invocation: int, text: str) -> Requested:
        """Fail a call whose answer cannot be forwarded, in the same way as if its callee had disconnected."""
        fields: Fields = {kinds.ERROR_CODE: errors.ProviderLost.code, kinds.OUTCOME: "unknown", kinds.TEMPORARY: True}
        return (Message(kinds.ERROR, body=text.encode(), codec=kinds.TEXT, seq=invocation, fields=fields),)

    # --- to the client --------------------------------------------------------------------------------------------

    def registered(self, request: int, registration: MatchEntry) -> None:
        """Activate a registration that the core confirmed, and send REGISTERED."""
        self.procedures.add(registration)
        self.wamp.write_message(codes.REGISTERED, request, registration.id)

    def revoked(self, message: Message) -> None:
        """Remove a registration that the core revoked, and notify the client if it supports that."""
        registration = self.procedures.remove_revoked(message)
        if registration is not None and self.revocable:
            self.wamp.write_message(
                codes.UNREGISTERED,
                0,
                {"registration": registration.id, "reason": wamp_errors.reason(message, "registration")},
            )

    def send_result(self, request: int, encoded: EncodedMessage, receive_progress: bool | None) -> None:
        """Send a final or progressive RESULT."""
        is_final = not encoded.message.flags & kinds.MORE
        if is_final:
            self.calls.pop(request, None)
        elif not receive_progress:
            return

        details: dict[str, Any] = {} if is_final else {"progress": True}
        details.update(encoded.passthru_options)
        reason = self.wamp.decoding_error(encoded)
        if reason:
            text = f"the caller would be unable to decode the result: {reason}"
            self.wamp.refuse(Call, request, wamp_errors.URIS[errors.BadBody.code], text)
        elif encoded.passthru_options and not self.wamp.supports_passthru(encoded.passthru_options):
            text = "the result uses a payload passthru mode that the client does not support"
            self.wamp.refuse(Call, request, wamp_errors.URIS[errors.Unsupported.code], text)
        elif self.wamp.write_with_payload((codes.RESULT, request, details), encoded):
            return
        else:
            self.wamp.refuse_oversized(Call, request)
        if not is_final:
            self._abandon_call(request, encoded.message.seq)

    def _abandon_call(self, request: int, seq: int) -> None:
        """Cancel a call whose caller has been sent an error, and ignore its remaining results."""
        self.calls.pop(request, None)
        self.wamp.requests.pop(seq)
        self.wamp.tell_core(Message(kinds.CANCEL, seq=seq))

    def provides(self, name: str) -> bool:
        """Return whether the client has a registration for ``name``. WAMP has no other way to address one client."""
        return name in self.procedures.exact or self.procedures.best_for(name) is not None

    def send_invocation(self, encoded: EncodedMessage) -> None:
        """Send an INVOCATION for a call to one of this client's procedures."""
        message = encoded.message
        registration = self.procedures.exact.get(message.name) or self.procedures.best_for(message.name)
        if registration is None:
            encoded.discard()
            return

        details: dict[str, Any] = {}
        if message.fields is not None and kinds.METADATA in message.fields:
            details = encoded.details("caller")
            if PROGRESS in message.fields[kinds.METADATA]:
                details["receive_progress"] = True
        if registration.match != EXACT:
            details["procedure"] = self.wamp.spelling.uri_of(message.name)
        if message.flags & kinds.MORE:
            details["progress"] = True

        reason = self.wamp.decoding_error(encoded)
        if reason:
            text = f"the provider would be unable to decode this call: {reason}"
            fields: Fields = {kinds.ERROR_CODE: errors.BadBody.code}
            self.wamp.tell_core(
                Message(kinds.ERROR, body=text.encode(), codec=kinds.TEXT, seq=message.seq, fields=fields)
            )
            encoded.discard()
        elif not self.wamp.write_with_payload((codes.INVOCATION, message.seq, registration.id, details), encoded):
            if message.kind == kinds.PULL:
                self._fail_oversized_invocation(message.seq)
            encoded.discard()

    def _fail_oversized_invocation(self, seq: int) -> None:
        """Answer in place of the callee, so that the caller does not wait for its deadline."""
        args = msgspec.json.encode(["the call exceeds the callee's maximum message size"])
        body, codec = wamp_errors.pack(wamp_errors.PAYLOAD_SIZE_EXCEEDED, (args, b""))
        fields: Fields = {kinds.ERROR_CODE: errors.APPLICATION_CODE_MIN}
        self.wamp.tell_core(Message(kinds.ERROR, body=body, codec=codec, seq=seq, fields=fields))

    def interrupt(self, seq: int) -> None:
        """Send INTERRUPT for a cancelled invocation, if the client supports it."""
        if self.interruptible:
            self.wamp.write_message(codes.INTERRUPT, seq, {"mode": KILL_NO_WAIT})
