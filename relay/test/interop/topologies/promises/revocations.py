"""The promise that a revocation reaches a process that was not running when it was made."""

from relay.test.interop.topologies.behaviour import SETTLE_S, TIMEOUT_S, behaviour, is_revoked
from relay.test.support.polling import until


@behaviour("messages and calls", "join")
async def new_process_catches_up_on_revocations(fleet):
    await fleet.a.api("token.revoke", token="stolen-before")
    yield
    await until(
        lambda: is_revoked(fleet.changed, "stolen-before"), "the revocation", timeout_s=TIMEOUT_S, interval_s=SETTLE_S
    )
