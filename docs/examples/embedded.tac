"""A Twisted application with a web site of its own and an embedded relay node: twistd -ny embedded.tac

One list of users guards both the console and the clients' port, and the site publishes the orders that it takes.
"""

import os
import secrets

from twisted.application import internet, service
from twisted.cred.checkers import InMemoryUsernamePasswordDatabaseDontUse
from twisted.cred.portal import IRealm, Portal
from twisted.internet.defer import CancelledError, Deferred
from twisted.logger import ILogObserver, Logger, LogPublisher, textFileLogObserver
from twisted.web.guard import BasicCredentialFactory, HTTPAuthSessionWrapper
from twisted.web.resource import IResource, Resource
from twisted.web.server import NOT_DONE_YET, Site
from twisted.web.static import Data
from zope.interface import implementer

from relay.admin import AdminResource
from relay.config.auth import Permit
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.errors import RelayError
from relay.service import IIdentity, PortalAuthenticator, RelayService

WEB_PORT = int(os.environ.get("WEB_PORT", "8080"))
CLIENT_PORT = int(os.environ.get("CLIENT_PORT", "8000"))
CONSOLE_ROLES = {"ann": "operate", "bob": "read"}
STAFF = Permit(subscribe=("orders",))

log = Logger()


@implementer(IRealm)
class ShopRealm:
    """Gives a user the console on the web site, and an identity in relay."""

    def requestAvatar(self, avatar_id, mind, *interfaces):
        user = avatar_id.decode()
        if IResource in interfaces:
            return IResource, AdminResource(relay, user=user, role=CONSOLE_ROLES[user]), lambda: None
        if IIdentity in interfaces:
            return IIdentity, Identity(user, "default", permissions_for(STAFF, user), "portal"), lambda: None
        raise NotImplementedError(interfaces)


class OrderPage(Resource):
    """Publishes an order to the staff, and thanks the customer once the channel's history has it."""

    def render_POST(self, request):
        taking = Deferred.fromCoroutine(self.take_order(request))
        taking.addErrback(lambda failure: failure.trap(CancelledError))
        request.notifyFinish().addErrback(lambda failure: taking.cancel())
        return NOT_DONE_YET

    async def take_order(self, request):
        try:
            await relay.publish("orders", {"item": request.content.read(100).decode(errors="replace")})
        except RelayError:
            log.failure("an order may not have been stored")
            request.setResponseCode(503)
            request.write(b"Please try again.\n")
        else:
            request.write(b"Thank you!\n")
        request.finish()


# A new password for each run. A real application has a checker for its own database.
password = secrets.token_urlsafe(12)
print(f"Open http://127.0.0.1:{WEB_PORT}/relay/ and sign in as ann or bob with {password}", flush=True)
users = InMemoryUsernamePasswordDatabaseDontUse()
for name in CONSOLE_ROLES:
    users.addUser(name.encode(), password.encode())
portal = Portal(ShopRealm(), [users])

application = service.Application("shop")

relay = RelayService.from_settings(
    {
        "data": "relay-data",
        "listeners": [{"name": "clients", "address": f"tcp:{CLIENT_PORT}:interface=127.0.0.1"}],
        "auth": {"anonymous": {"enabled": False}},
        # Staff who were away can read the orders of the last 30 days, up to 8 MiB of them.
        "channels": [{"pattern": "orders", "history": {"kind": "durable", "age_s_max": "30d"}}],
    }
)
relay.add_plugin(PortalAuthenticator(portal))
relay.setServiceParent(application)

root = Resource()
root.putChild(b"", Data(b'<h1>Shop</h1><a href="relay/">Messaging console</a>', "text/html"))
root.putChild(b"order", OrderPage())
root.putChild(b"relay", HTTPAuthSessionWrapper(portal, [BasicCredentialFactory(b"shop")]))
internet.TCPServer(WEB_PORT, Site(root), interface="127.0.0.1").setServiceParent(application)

# The application decides where log events go: here, to its own file and to the console's log page.
log_file = textFileLogObserver(open("shop.log", "a"))
application.setComponent(ILogObserver, LogPublisher(log_file, relay.observe_log))
