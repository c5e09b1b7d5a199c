"""Two programs that call each other with the same API. Run each in a terminal, and stop them with Ctrl-C.

python peers.py listen 8000 ann bob
python peers.py dial 8000 bob ann
"""

import argparse

from twisted.internet import task
from twisted.internet.defer import Deferred

from relay.client.tx import connect
from relay.errors import NoProvider
from relay.service import RelayService


async def listen(reactor, port):
    settings = {"listeners": [{"address": f"tcp:{port}:interface=127.0.0.1"}]}
    relay = RelayService.from_settings(settings, reactor)
    relay.startService()
    reactor.addSystemEventTrigger("before", "shutdown", relay.stopService)
    return await relay.connect()


async def dial(reactor, port):
    return await connect(reactor, f"tcp://127.0.0.1:{port}")


async def exchange_greetings(reactor, client, name, other):
    """Provide a procedure, and call the other side's as soon as it is there. Both sides run this."""
    await client.register(f"{name}.greet", lambda call: f"{name} greets {call.value}")
    print(f"waiting for {other}", flush=True)
    while True:
        try:
            reply = await client.call(f"{other}.greet", name)
        except NoProvider:
            await task.deferLater(reactor, 0.5)
        else:
            return reply.value


async def main(reactor, options):
    open_client = listen if options.role == "listen" else dial
    client = await open_client(reactor, options.port)
    print(await exchange_greetings(reactor, client, options.name, options.other), flush=True)
    await Deferred()  # Keep answering calls until the program is stopped.


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Exchange greetings with another program.")
    parser.add_argument("role", choices=("listen", "dial"))
    parser.add_argument("port", type=int)
    parser.add_argument("name", help="the name of this program")
    parser.add_argument("other", help="the name of the other program")
    task.react(main, [parser.parse_args()])
