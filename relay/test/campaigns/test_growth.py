"""Runs a sample of the growth campaign, counting objects instead of bytes."""

import gc
from collections import Counter

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns import growth

USERS = 200


def count_objects():
    gc.collect()
    counts = Counter(map(type, gc.get_objects()))
    return Counter({cls: count for cls, count in counts.items() if str(cls.__module__).startswith("relay.")})


class GrowthTests(SynchronousTestCase):
    def test_no_object_remains_for_each_user_channel_or_queue(self):
        node = growth.Node(self.mktemp())
        self.addCleanup(node.store.stop)
        node.run_round(USERS)
        before = count_objects()
        node.run_round(USERS)
        added = count_objects() - before
        self.assertEqual({cls: count for cls, count in added.items() if count > USERS / 10}, {})
