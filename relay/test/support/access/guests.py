"""The part of the model for guests beside a plugin that checks logins (authentication.md).

The other parts always configure some credentials, which turn the default guests off whatever the plugins do.
"""

from hypothesis.stateful import RuleBasedStateMachine, rule

from relay.test.support.access.clients import Login
from relay.test.support.access.comparison import Disagreement, serial_numbers
from relay.test.support.access.keys import NoApplication
from relay.test.support.access.machine import MAIN_PROTOCOLS
from relay.test.support.access.nodes import Nodes, api_key
from relay.test.support.access.sites.strategies import section
from relay.test.support.access.strategies import choice, mostly, numbers

PLUGIN_SOURCE = """
from zope.interface import implementer
from relay.interfaces import IRelayPlugin

@implementer(IRelayPlugin)
class Doorman:
    name = "doorman"

    def authenticate(self, hello, peer):
        return None
"""
configurations = section(
    auth=section(
        order=choice(None, ["anonymous"]),
        allow_anonymous=mostly(None, True),
        anonymous=section(permissions=choice(None, {}, {"subscribe": ["news"]})),
    ),
)
WITHOUT_GUESTS = {"auth": {}}


def admits_guests(configuration):
    auth = configuration["auth"]
    return "anonymous" in auth.get("order", ()) or auth.get("allow_anonymous", False)


def is_valid(configuration):
    """Return whether a node accepts the configuration. Guests beside a login need written permissions."""
    return not admits_guests(configuration) or "permissions" in configuration["auth"]["anonymous"]


class GuestNodes(Nodes):
    """Nodes whose only authenticator is a plugin that passes every client on."""

    def __init__(self, topology, python):
        super().__init__(NoApplication(), topology, python)
        self._is_started = False
        for node in self._nodes:
            (node.folder / "doorman.py").write_text(PLUGIN_SOURCE)
            node.config["handlers"] = {"plugins": ["doorman:Doorman"]}

    def configure(self, configuration):
        """Reload with ``configuration``, and return whether the nodes accept it. Otherwise they admit no guests."""
        self._use(WITHOUT_GUESTS)
        node = self[0]
        node.config |= configuration
        node.write_config()
        status, _ = self.request(node, api_key(""), "node.reload", {})
        is_accepted = status == 200
        if is_accepted:
            self._use(configuration)
        return is_accepted

    def _use(self, configuration):
        for node in self._nodes:
            node.config |= configuration
        if self._is_started:
            self._reload()
        else:
            self._restart()
            self._is_started = True


class GuestMachine(RuleBasedStateMachine):
    def __init__(self, search):
        super().__init__()
        self.search = search

    @rule(configuration=configurations, protocol=choice(*MAIN_PROTOCOLS), node=numbers)
    def visit(self, configuration, protocol, node):
        is_accepted = self.search.nodes.configure(configuration)
        answer = "allowed" if is_accepted else "refused"
        self.search.counts["configuration with a plugin", answer] += 1
        if is_accepted != is_valid(configuration):
            raise Disagreement(f"a configuration with a plugin was wrongly {answer}", str(configuration))

        client = protocol(f"guest-{next(serial_numbers)}")
        try:
            is_admitted = client.log_in(self.search.nodes[node], Login())
        except EOFError:
            is_admitted = False
        finally:
            client.disconnect()

        answer = "allowed" if is_admitted else "refused"
        self.search.counts["guest beside a plugin", answer] += 1
        if is_admitted != (is_accepted and admits_guests(configuration)):
            raise Disagreement(f"{protocol.__name__}: a guest beside a plugin was wrongly {answer}", str(configuration))
