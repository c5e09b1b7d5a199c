"""A Twisted application with a web page of its own and an embedded relay node: twistd -ny embedded.tac"""

import hashlib
import os
import secrets

from twisted.application import internet, service
from twisted.logger import ILogObserver, LogPublisher, textFileLogObserver
from twisted.web.resource import Resource
from twisted.web.server import Site
from twisted.web.static import Data

from relay.admin import AdminResource
from relay.config import Config, Listener
from relay.config.api import Api, ApiKey
from relay.service import RelayService

WEB_PORT = int(os.environ.get("WEB_PORT", "8080"))
CLIENT_PORT = int(os.environ.get("CLIENT_PORT", "8000"))

# A new console key for each run. A real application keeps the hash that `relay key api` prints in its configuration.
key = secrets.token_urlsafe(24)
print(f"Open http://127.0.0.1:{WEB_PORT}/relay/ and sign in with {key}", flush=True)
operator = ApiKey(name="operator", hash=f"sha256${hashlib.sha256(key.encode()).hexdigest()}", role="admin")

application = service.Application("shop")

relay = RelayService(
    Config(
        data="relay-data",
        listeners=(Listener(name="clients", address=f"tcp:{CLIENT_PORT}:interface=127.0.0.1"),),
        api=Api(keys=(operator,)),
    )
)
relay.setServiceParent(application)

root = Resource()
root.putChild(b"", Data(b'<h1>Shop</h1><a href="relay/">Messaging console</a>', "text/html"))
root.putChild(b"relay", AdminResource(relay))
internet.TCPServer(WEB_PORT, Site(root), interface="127.0.0.1").setServiceParent(application)

# The application decides where log events go: here, to its own file and to the console's log page.
log_file = textFileLogObserver(open("shop.log", "a"))
application.setComponent(ILogObserver, LogPublisher(log_file, relay.observe_log))
