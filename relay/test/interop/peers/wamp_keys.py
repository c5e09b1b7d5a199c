"""Logs in with an Autobahn component and an Ed25519 key, and prints the authid and authmethod, or the error's URI.

python -m relay.test.interop.peers.wamp_keys URL METHOD PRIVATE_KEY
"""

import sys

from autobahn.twisted.component import Component
from twisted.internet.defer import Deferred
from twisted.internet.task import react


async def main(reactor, url, method, key):
    component = Component(
        transports=[{"url": url, "max_retries": 0}], realm="default", authentication={method: {"privkey": key}}
    )
    outcome = Deferred()
    component.on_join(lambda session, details: outcome.callback(f"{details.authid} {details.authmethod}"))
    component.on_leave(lambda session, details: outcome.called or outcome.callback(details.reason))
    component.start(reactor).addErrback(lambda failure: outcome.called or outcome.errback(failure))
    print(await outcome)


if __name__ == "__main__":
    react(main, sys.argv[1:])
