"""Gives up on an invocation that takes too long."""

from __future__ import annotations

from relay.errors import DeadlineExceeded, RelayError
from relay.hosting.invocation import Invocation
from relay.hosting.stacks import describe_wait


def limit_hook_time(invocation: Invocation, refusal: RelayError) -> None:
    """Fail a hook's invocation with ``refusal`` if it outlasts ``Host.hook_timeout_s``, and report where it waited."""
    entry = invocation.entry
    timeout_s = entry.host.hook_timeout_s
    if not timeout_s or not entry.owner or invocation.called:
        return

    def expire() -> None:
        error = DeadlineExceeded(f"the hook took more than {timeout_s:g} s (handlers.hook_timeout_s)")
        error.add_note(f"It was waiting here:\n{describe_wait(invocation)}")
        entry.report(error, invocation.context, invocation.secrets)
        invocation.abandon(refusal)

    def cancel_timer(outcome: object) -> object:
        if timer.active():
            timer.cancel()
        return outcome

    timer = entry.host.clock.callLater(timeout_s, expire)
    invocation.addBoth(cancel_timer)
