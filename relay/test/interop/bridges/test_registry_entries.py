"""Tests for what a real node tells load balancers and trace collectors about itself, with Fabrica's variables."""

import asyncio
import base64
import json

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.client.options import ClientOptions
from relay.test.support.fixtures.otel import SpanCollector
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import linked
from relay.test.support.servers.registry_servers import ConsulServer, EtcdServer
from relay.util.ports import free_port

VARIABLES = {"REGION": "west", "ZONE": "west-a", "DEPLOY_ENV": "staging", "ADDRS": "127.0.0.1", "WEIGHT": "100"}


def read_etcd(server):
    """Return the weight, the state and the address for Fabrica's clients of each entry."""
    pairs = server.ask("POST", "/v3/kv/range", {"key": "AA==", "range_end": "AA=="}).get("kvs", ())
    entries = [json.loads(base64.b64decode(pair["value"])) for pair in pairs]
    return {(entry["weight"], entry.get("draining", False), *entry["clients"]["fabrica"]) for entry in entries}


def read_consul(server):
    services = [row["Service"] for row in server.ask("GET", "/v1/health/service/relay?passing=true")]
    return {
        (service["Weights"]["Passing"], service["Meta"].get("draining") == "true", service["Meta"]["clients_fabrica"])
        for service in services
    }


async def call(node, name, value):
    async with await connect(node.tcp, options=ClientOptions(operates=True)) as client:
        await client.call(name, value)


class FabricaNodeTests(SynchronousTestCase):
    def create_node(self, settings, **variables):
        node = NodeProcess(settings)
        self.addCleanup(node.close)
        port = free_port()
        node.config["listeners"].append({"address": f"tcp:{port}:interface=127.0.0.1", "protocols": ["fabrica"]})
        node.environment = VARIABLES | variables
        node.fabrica = f"tcp://127.0.0.1:{port}"
        node.ready = lambda: " is running" in node.log  # An offline node never answers /readyz with 200.
        return node

    def check_entries(self, server, read_entries):
        """The entries outlive the test, so they change only because the nodes do."""
        self.addCleanup(server.close)
        server.start()
        settings = {
            "registry": {
                "kind": server.kind,
                "servers": [server.address],
                "look_s": 0.2,
                "ttl_s": 3600,
                "timeout_s": 30,
            },
            "mesh": {"secret": "the secret of the tests", "find": ["registry"], "listen": "tcp:0:interface=127.0.0.1"},
        }
        online = self.create_node(settings).start()
        offline = self.create_node(settings, OFFLINE="true", WEIGHT="7").start()
        online.wait_until(lambda: read_entries(server) == {(100, False, online.fabrica), (7, True, offline.fabrica)})
        online.wait_until(lambda: linked(online) == 1)
        self.assertNotIn("this variable is ignored", online.log)

        asyncio.run(call(online, "$admin.drain.start", {}))
        online.wait_until(lambda: (100, True, online.fabrica) in read_entries(server))

    def test_offline_weight_and_client_addresses_reach_etcd(self):
        self.check_entries(EtcdServer(), read_etcd)

    def test_offline_weight_and_client_addresses_reach_consul(self):
        self.check_entries(ConsulServer(), read_consul)

    def test_variables_reach_traces_or_are_reported(self):
        collector = SpanCollector()
        self.addCleanup(collector.close)
        node = self.create_node({"tracing": {"url": collector.url, "one_in": 1}}).start()
        asyncio.run(call(node, "$admin.publish", {"channel": "news", "body": 1}))
        node.stop()

        collector.wait(lambda: collector.spans)
        expected = {
            "cloud.region": "west",
            "cloud.availability_zone": "west-a",
            "deployment.environment.name": "staging",
            "server.address": "127.0.0.1",
        }
        self.assertLessEqual(expected.items(), collector.spans[0].resource.items())
        self.assertIn("WEIGHT: this variable is ignored", node.log)
