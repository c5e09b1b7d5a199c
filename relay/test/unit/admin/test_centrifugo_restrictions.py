"""Tests that each parameter which narrows a request to Centrifugo's API does so, in every form of the request."""

from __future__ import annotations

import json
from itertools import count

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import ApiKeyAuthenticator
from relay.admin.schema.sessions import END_SESSIONS
from relay.compat.centrifuge.api import CentrifugoApi, CentrifugoMethods
from relay.config import Api
from relay.config.auth import Permit
from relay.core.sessions.stored.grant_records import dump_reasons, restore_grant
from relay.errors import BadBody
from relay.test.support.clusters.admin_requests import OPERATOR, ClusterDispatchers
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.api import LOCAL_CLIENT
from relay.test.support.fixtures.http import HttpConversation, parse_responses
from relay.test.support.samples.centrifuge_codes import BAD_REQUEST, INTERNAL
from relay.wire import kinds

FORMS = ("path", "legacy", "batch", "outbox")
SELECTORS = {
    "client": lambda session: {"client": session},
    "session ID": lambda session: {"session": session},
    "session address": lambda session: {"session": f"secret/{session}/default"},
    "both": lambda session: {"session": f"secret/{session}/default", "client": session},
}


def id_of(client):
    return client.connection.session.id


class RestrictionCase(SynchronousTestCase):
    """Requests go to node 1. The nodes in ``old_nodes`` do not know the request to subscribe a session."""

    nodes = 2
    old_nodes = ()
    api = None
    reply_s = 0.2
    is_cut_off = False

    def setUp(self):
        self.cluster = MessageCluster(self.nodes)
        for node, core in self.cluster.cores.items():
            core.permit = Permit(subscribe=("open",))
            requests = self.cluster.messages[node].requests
            if node not in self.old_nodes:
                core.add_collaborators(peer_requests=requests)
                core.sessions.memberships.serve(requests)
        self.dispatcher = ClusterDispatchers(self.cluster, self.api).by_node[1]
        self.core = self.cluster.cores[1]
        self._user_numbers = count()

    def connect_new_user(self, *nodes):
        """Connect ``self.user``, which is a new name, once to each of ``nodes``."""
        self.user = f"user{next(self._user_numbers)}"
        return [self.cluster.connect(node, self.user) for node in nodes]

    def request(self, form, method, **params):
        """Send a request about ``self.user``, and return its error code, or 0."""
        params["user"] = self.user
        if form == "outbox":
            return self._run_outbox_row(method, params)
        if form == "path":
            reply = self._post(f"/api/{method}", params)
        elif form == "legacy":
            reply = self._post("/api", {"method": method, "params": params})
        else:
            (reply,) = self._post("/api/batch", {"commands": [{method: params}]})["replies"]
        return reply["error"]["code"] if "error" in reply else 0

    def _post(self, path, document):
        hub = self.core.hub
        keys = ApiKeyAuthenticator(Api(this_machine="operate"), hub.wheel)
        counter = self.core.router.presence.user_counter
        api = CentrifugoApi(self.dispatcher, counter, keys, 10_000, hub.unix_time, is_cut_off=lambda: self.is_cut_off)
        talk = HttpConversation(*api.routes(), client=LOCAL_CLIENT, wheel=hub.wheel)
        body = json.dumps(document)
        talk.transport.feed(
            f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        self.cluster.settle(self.reply_s)
        (response,) = parse_responses(talk.transport.take())
        return json.loads(response.body)

    def _run_outbox_row(self, method, params):
        methods = CentrifugoMethods(self.dispatcher, self.core.router.presence.user_counter, self.core.hub.unix_time)
        try:
            (command,) = methods.parse_outbox_row(OPERATOR, method, json.dumps(params), "")
        except BadBody:
            return BAD_REQUEST
        done = Deferred.fromCoroutine(command())
        self.cluster.settle(0.2)
        self.successResultOf(done)
        return 0

    def reached(self, clients, channel="private"):
        """Publish to a channel, and return how many events each client receives."""
        self.core.node.publish(channel, b"x")
        self.cluster.settle()
        return [len(client.receive(kinds.EVENT)) for client in clients]

    def in_seconds(self, seconds):
        return int(self.core.hub.unix_time()) + seconds


class SelectionTests(RestrictionCase):
    def cases(self):
        """Yield a name, a form, the parameters that select the first of two clients, and those clients."""
        for form in FORMS:
            for name, select in SELECTORS.items():
                for node in self.cluster.cores:
                    clients = self.connect_new_user(node, node)
                    yield (form, name, node), form, select(id_of(clients[0])), clients

    def test_subscribe_reaches_neither_other_nor_future_sessions(self):
        for case, form, selection, clients in self.cases():
            self.assertEqual(self.request(form, "subscribe", channel="private", **selection), 0, case)
            clients.append(self.cluster.connect(1, self.user))
            self.assertEqual(self.reached(clients), [1, 0, 0], case)

    def test_unsubscribe(self):
        for case, form, selection, clients in self.cases():
            self.request(form, "subscribe", channel="private")
            self.request(form, "unsubscribe", channel="private", **selection)
            self.assertEqual(self.reached(clients), [0, 1], case)

    def test_disconnect(self):
        for case, form, selection, clients in self.cases():
            self.request(form, "disconnect", **selection)
            self.assertEqual([client.peer.closed for client in clients], [kinds.KICKED, None], case)

    def test_refresh(self):
        for case, form, selection, clients in self.cases():
            self.request(form, "refresh", expired=True, **selection)
            self.assertEqual([client.peer.closed for client in clients], [kinds.EXPIRED, None], case)

    def test_disconnect_spares_the_whitelist(self):
        for form in FORMS:
            clients = self.connect_new_user(1, 1, self.nodes, self.nodes)
            self.request(form, "disconnect", whitelist=[id_of(clients[0]), id_of(clients[2])])
            self.assertEqual([client.peer.closed for client in clients], [None, kinds.KICKED] * 2, form)

    def test_session_of_another_user_is_not_subscribed(self):
        (other,) = self.connect_new_user(self.nodes)
        (own,) = self.connect_new_user(self.nodes)
        self.assertEqual(self.request("path", "subscribe", channel="private", client=id_of(other)), 0)
        self.assertEqual(self.reached([other, own]), [0, 0])

    def test_address_without_a_session_selects_nobody(self):
        clients = self.connect_new_user(1)
        self.request("path", "subscribe", channel="private", session="secret/")
        self.assertEqual(self.reached(clients), [0])

    def test_selection_that_cannot_be_followed_is_refused(self):
        clients = self.connect_new_user(1, 1)
        selections = (
            {"label_filter": {"key": "tier", "cmp": "eq", "val": "gold"}},
            {"client": id_of(clients[0]), "session": id_of(clients[1])},
        )
        for form in FORMS:
            for method in ("subscribe", "unsubscribe", "disconnect", "refresh"):
                for selection in selections:
                    code = self.request(form, method, channel="private", **selection)
                    self.assertEqual(code, BAD_REQUEST, (form, method, selection))

    def test_subscription_ends_at_expire_at(self):
        for form in FORMS:
            clients = self.connect_new_user(1, self.nodes)
            self.request(form, "subscribe", channel="private", expire_at=self.in_seconds(2))
            self.assertEqual(self.reached(clients), [1, 1], form)
            self.cluster.settle(2)
            clients.append(self.cluster.connect(1, self.user))
            self.assertEqual(self.reached(clients), [0, 0, 0], form)

    def test_session_ends_at_expire_at(self):
        for form in FORMS:
            (client,) = self.connect_new_user(self.nodes)
            self.request(form, "refresh", expire_at=self.in_seconds(2))
            self.assertIsNone(client.peer.closed, form)
            self.cluster.settle(2)
            self.assertEqual(client.peer.closed, kinds.EXPIRED, form)


class LifetimeTests(RestrictionCase):
    nodes = 1

    def setUp(self):
        super().setUp()
        (self.client,) = self.connect_new_user(1)
        self.session = self.client.connection.session

    def subscribe(self, channel="private", **params):
        self.assertEqual(self.request("path", "subscribe", channel=channel, **params), 0)

    def test_past_expire_at_subscribes_nobody(self):
        self.subscribe(expire_at=self.in_seconds(0))
        self.assertEqual(self.reached([self.client]), [0])

    def test_later_request_extends_the_subscription(self):
        for params in ({"expire_at": self.in_seconds(60)}, {"client": self.session.id}, {}):
            self.subscribe("open", expire_at=self.in_seconds(2))
            self.subscribe("open", **params)
            self.cluster.settle(2)
            self.assertEqual(self.reached([self.client], "open"), [1], params)

    def test_plugin_extends_the_subscription(self):
        self.subscribe("open", expire_at=self.in_seconds(2))
        self.core.node.subscribe(self.session, "open")
        self.cluster.settle(2)
        self.assertEqual(self.reached([self.client], "open"), [1])

    def test_expire_at_does_not_end_the_clients_own_subscription(self):
        self.client.send(kinds.SUBSCRIBE, "open")
        self.subscribe("open", expire_at=self.in_seconds(2))
        self.cluster.settle(2)
        self.assertEqual(self.reached([self.client], "open"), [1])

    def test_unsubscribing_the_user_ends_it(self):
        self.subscribe(client=self.session.id)
        self.request("path", "unsubscribe", channel="private")
        self.assertEqual(self.reached([self.client]), [0])

    def test_review_of_permissions_keeps_it(self):
        self.subscribe(client=self.session.id)
        self.core.sessions.rights.review(self.session)
        self.assertEqual(self.reached([self.client]), [1])

    def test_change_of_user_ends_it(self):
        self.subscribe(client=self.session.id)
        self.core.sessions.bind(self.session, "eve")
        self.assertEqual(self.reached([self.client]), [0])

    def test_stored_session_keeps_its_limits(self):
        self.subscribe(expire_at=self.in_seconds(60))
        restored = restore_grant(self.session, "private", None, dump_reasons(self.session), is_configured=False)
        self.assertEqual(restored, self.session.grants["private"])


class OldNodeTests(RestrictionCase):
    nodes = 3
    old_nodes = (3,)

    def test_session_on_a_new_node_is_subscribed(self):
        for node in (1, 2):
            clients = self.connect_new_user(node, 3)
            self.assertEqual(self.request("path", "subscribe", channel="private", client=id_of(clients[0])), 0)
            self.assertEqual(self.reached(clients), [1, 0])

    def test_request_for_a_session_on_the_old_node_fails(self):
        clients = self.connect_new_user(3, 3, 1)
        self.assertNotEqual(self.request("path", "subscribe", channel="private", client=id_of(clients[0])), 0)
        self.assertEqual(self.reached(clients), [0, 0, 0])

    def test_request_with_expire_at_fails(self):
        clients = self.connect_new_user(3, 1)
        self.assertNotEqual(self.request("path", "subscribe", channel="private", expire_at=self.in_seconds(9)), 0)
        self.assertEqual(self.reached(clients), [0, 1])


class SilentNodeTests(RestrictionCase):
    """Node 3 fails. The requests are those that take access away."""

    nodes = 3
    api = Api(nodes_timeout_s=0.05)
    reply_s = 0.5
    requests = (
        ("unsubscribe", {"channel": "open"}),
        ("disconnect", {}),
        ("disconnect", {"whitelist": ["another"]}),
        ("refresh", {"expired": True}),
    )

    def connect_subscribers(self, *nodes):
        clients = self.connect_new_user(*nodes)
        for client in clients:
            client.send(kinds.SUBSCRIBE, "open")
        self.cluster.settle()
        return clients

    def request_while_silent(self, method, **params):
        """Send a request that node 3 receives only after the reply."""
        self.cluster.transports[1].held.add(3)
        code = self.request("path", method, **params)
        self.cluster.transports[1].held.clear()
        self.cluster.transports[1].carry(3)
        return code

    def test_request_for_a_session_on_the_silent_node_fails(self):
        for method, params in self.requests:
            (client,) = self.connect_subscribers(3)
            self.assertEqual(self.request_while_silent(method, client=id_of(client), **params), INTERNAL, params)

    def test_channels_fails_instead_of_omitting_those_of_the_silent_node(self):
        self.connect_subscribers(3)
        self.assertEqual(self.request_while_silent("channels"), INTERNAL)

    def test_channels_succeeds_while_a_node_is_down(self):
        self.connect_subscribers(2)
        self.cluster.kill(3)
        self.assertEqual(self._post("/api/channels", {}), {"result": {"channels": {"open": {"num_clients": 1}}}})

    def test_request_for_a_session_on_another_node_succeeds(self):
        for method, params in self.requests:
            (client,) = self.connect_subscribers(2)
            self.assertEqual(self.request_while_silent(method, client=id_of(client), **params), 0, params)

    def test_request_for_a_user_fails_after_the_other_nodes_have_carried_it_out(self):
        for method, params in self.requests[1:]:
            on_node_2, _ = self.connect_subscribers(2, 3)
            self.assertEqual(self.request_while_silent(method, **params), INTERNAL, params)
            self.assertIsNotNone(on_node_2.peer.closed, params)

    def test_disconnect_fails_if_a_node_falls_silent_after_it_has_listed_its_session(self):
        self.connect_subscribers(3)
        execute = self.dispatcher.execute

        def silence_before_the_end(operation, request, caller):
            if operation is END_SESSIONS:
                self.cluster.transports[1].held.add(3)
            return execute(operation, request, caller)

        self.patch(self.dispatcher, "execute", silence_before_the_end)
        self.assertEqual(self.request("path", "disconnect", whitelist=["another"]), INTERNAL)

    def test_request_to_a_node_that_is_cut_off_fails_after_it_was_carried_out_there(self):
        self.cluster.kill(2)
        self.cluster.kill(3)
        self.is_cut_off = True
        for method, params in self.requests:
            clients = self.connect_subscribers(1)
            self.assertEqual(self.request("path", method, **params), INTERNAL, params)
            self.assertEqual(self.reached(clients, "open"), [0], params)

    def test_node_that_is_cut_off_confirms_a_request_for_its_own_session(self):
        self.is_cut_off = True
        for method, params in self.requests:
            (client,) = self.connect_subscribers(1)
            self.assertEqual(self.request("path", method, client=id_of(client), **params), 0, params)

    def test_request_succeeds_if_the_node_is_down(self):
        self.cluster.kill(3)
        for method, params in self.requests:
            clients = self.connect_subscribers(2)
            self.assertEqual(self.request("path", method, **params), 0, params)
            self.assertEqual(self.reached(clients, "open"), [0], params)
