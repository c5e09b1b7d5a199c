"""A plugin's ``prometheus_client`` metrics, in the processes of a real node."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.servers.node_process import NodeProcess

PLUGIN = """
import threading
from prometheus_client import Counter, Gauge

Gauge("shop_hanging", "Never returns.").set_function(threading.Event().wait)
Gauge("shop_broken", "Raises.").set_function(lambda: 1 / 0)
Gauge("relay_workers", "Has one of relay's names.").set(77)
Counter("shop_orders", "Orders.").inc(3)


class Shop:
    name = "shop"
"""


class PluginMetricsTests(SynchronousTestCase):
    def test_metrics_of_every_worker_are_scraped_despite_bad_collectors(self):
        node = NodeProcess({"workers": 2, "handlers": {"plugins": ["shop:Shop"], "export_metrics": True}})
        self.addCleanup(node.close)
        (node.folder / "shop.py").write_text(PLUGIN)
        node.start()

        expected = {
            'shop_orders_total{relay_worker="0"}': 3,
            'shop_orders_total{relay_worker="1"}': 3,
            "relay_handler_collectors_failed": 4,
            "relay_workers": 2,
        }
        node.wait_for_metrics(lambda: expected.items() <= node.metrics().items())
        node.stop()
        self.assertIn("leaves out the application's relay_workers", node.log)
