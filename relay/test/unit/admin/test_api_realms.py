"""Tests that an operation on some realms does no work for the queues of the others."""

import msgspec

from relay.admin.handlers import queues, realm_list
from relay.admin.pagination import select_page
from relay.config.api import Api as ApiConfig
from relay.test.support.fixtures.api import ApiCase, key
from relay.test.support.fixtures.queue import QueueCore

REALMS = [f"tenant-{number}" for number in range(10)]


class RealmCostTests(ApiCase):
    def make_core(self):
        return QueueCore()

    def setUp(self):
        super().setUp()
        queues.QueueOperations(self.dispatcher, self.core.hub, self.core.queues, self.requester)
        realm_list.RealmListOperation(self.dispatcher, self.core.hub, self.core.router, tuple)
        self.use(ApiConfig(keys=(key("operator", role="admin", realm="*"),)))
        for realm in REALMS:
            for queue in ("mail", "pdf"):
                self.execute("enqueue", realm=realm, queue=queue, text="job")

        self.patch(realm_list, "QUEUES_PER_STEP", 1)
        self.steps = []
        defer_later = realm_list.deferLater
        self.patch(realm_list, "deferLater", lambda *arguments: self.steps.append(1) or defer_later(*arguments))

    def execute(self, path, **fields):
        self.send(path, msgspec.json.encode(fields), Authorization="Bearer operator")
        self.core.turn()
        self.core.pass_time(0.3)
        answer = self.answer()
        self.assertEqual(answer.status, 200, answer.body)
        return msgspec.json.decode(answer.body)

    def test_page_of_realms_measures_only_their_queues(self):
        page = self.execute("realm.list", after=REALMS[1], limit=3)
        rows = [(row["name"], row["queues"], row["waiting"]) for row in page["realms"]]
        self.assertEqual(rows, [(realm, 2, 2) for realm in REALMS[2:5]])
        self.assertEqual(len(self.steps), 3 * 2)

    def test_one_realm_is_measured_alone(self):
        page = self.execute("realm.list", realm=REALMS[7])
        self.assertEqual([row["name"] for row in page["realms"]], [REALMS[7]])
        self.assertEqual(len(self.steps), 2)

    def test_list_of_queues_scans_only_those_of_its_realm(self):
        scanned = []

        def record_scan(clock, collection, *arguments):
            scanned.extend(collection)
            return select_page(clock, collection, *arguments)

        self.patch(queues, "select_page", record_scan)
        page = self.execute("queue.list", realm=REALMS[0])
        self.assertEqual([row["queue"] for row in page["queues"]], ["mail", "pdf"])
        self.assertEqual(len(scanned), 2)

    def test_realm_is_forgotten_with_its_last_queue(self):
        for queue in ("mail", "pdf"):
            self.execute("queue.purge", realm=REALMS[0], queue=queue)
        self.assertEqual([row["name"] for row in self.execute("realm.list")["realms"]], REALMS[1:])
