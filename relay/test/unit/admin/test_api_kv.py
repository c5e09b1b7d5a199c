"""Tests the ``kv.*`` operations on a whole node."""

from twisted.logger import capturedLogs, formatEvent

from relay.admin.handlers import keys
from relay.errors import BadBody, Conflict, NoProvider, NotFound
from relay.test.support.fixtures.in_process import InProcessCase


class KeyOperationCase(InProcessCase):
    def setUp(self):
        self.start(key_groups=[{"name": "orders", "keys_max": 50}])
        self.client = self.connect()
        self.orders = self.client.key_group("orders")

    def operate(self, operation, **request):
        return self.wait(self.node.operate(operation, request))

    def all_pages(self, operation, rows, column, **request):
        """Return one column of each page."""
        pages = []
        after = ""
        while after or not pages:
            page = self.operate(operation, after=after, **request)
            pages.append([getattr(row, column) for row in getattr(page, rows)])
            after = page.next
        return pages

    def grant(self):
        return self.wait(self.client.call("$keys.orders.lease_grant", {"ttl_s": 600})).value["lease"]

    def campaign(self, election, candidate):
        request = {"election": election, "candidate": candidate, "lease": self.grant(), "value": f"I am {candidate}"}
        return self.wait(self.client.call("$keys.orders.campaign", request)).value


class KeyTests(KeyOperationCase):
    def test_groups_show_their_usage_and_quota(self):
        self.wait(self.orders.put("key", "value"))
        default, orders = self.operate("kv.groups").groups
        self.assertEqual((default.group, default.keys), ("default", 0))
        self.assertEqual((orders.group, orders.keys, orders.keys_max, orders.size), ("orders", 1, 50, 8))

    def test_keys_are_paged_under_a_prefix(self):
        for key in ("a", "b", "b/1", "b/2", "c"):
            self.wait(self.orders.put(key, ""))
        pages = self.all_pages("kv.list", "keys", "key", group="orders", prefix="b", limit=2)
        self.assertEqual(pages, [["b", "b/1"], ["b/2"]])

    def test_list_omits_elections(self):
        self.campaign("lock", "ann")
        for key in ("#", "z"):
            self.wait(self.orders.put(key, ""))
        self.assertEqual(self.all_pages("kv.list", "keys", "key", group="orders"), [["#", "z"]])

    def test_internal_keys_stay_hidden(self):
        self.wait(self.client.config.put("prices", "1"))
        self.wait(self.client.keys.put("z", ""))
        self.assertEqual(self.all_pages("kv.list", "keys", "key"), [["z"]])
        self.assertRaises(NotFound, self.operate, "kv.show", key="relay.config.default/prices")

    def test_preview_is_the_start_of_text_and_empty_for_bytes(self):
        self.wait(self.orders.put("binary", b"\xff"))
        self.wait(self.orders.put("text", "x" + "é" * 200))
        self.assertEqual(self.all_pages("kv.list", "keys", "preview", group="orders"), [["", "x" + "é" * 99]])

    def test_value_is_shown_exactly(self):
        self.wait(self.orders.put("key", bytes(range(256))))
        self.assertEqual(self.operate("kv.show", group="orders", key="key").data, bytes(range(256)))

    def test_unknown_group_is_an_error(self):
        self.assertRaises(NoProvider, self.operate, "kv.list", group="typo")

    def test_keys_without_a_leader_are_shown_as_stale(self):
        self.wait(self.orders.put("key", ""))
        self.assertFalse(self.operate("kv.list", group="orders").stale)
        self.patch(self.service.parts.open_keys("orders").group, "leader", 0)
        page = self.operate("kv.list", group="orders")
        self.assertEqual((len(page.keys), page.stale), (1, True))

    def test_reading_is_not_logged(self):
        with capturedLogs() as events:
            self.operate("kv.list", prefix="secret")
        self.assertNotIn("secret", " ".join(map(formatEvent, events)))


class LeaseAndElectionTests(KeyOperationCase):
    def test_leases_are_paged(self):
        leases = [self.grant() for _ in range(3)]
        self.assertEqual(
            self.all_pages("kv.leases", "leases", "lease", group="orders", limit=2), [leases[:2], leases[2:]]
        )

    def test_lease_names_its_keys(self):
        self.grant()
        lease = self.grant()
        self.wait(self.orders.put("key", "", lease=lease))
        (shown,) = self.operate("kv.leases", group="orders", lease=lease).leases
        self.assertEqual((shown.keys, shown.key_count, shown.ttl_ms), (("key",), 1, 600_000))

    def test_election_names_its_holder_and_the_waiting_in_order(self):
        term, index = self.campaign("lock", "zoe")["token"]
        self.campaign("lock", "max")
        self.campaign("lock", "ann")
        (shown,) = self.operate("kv.elections", group="orders").elections
        self.assertEqual((shown.holder.value, shown.token), ("I am zoe", f"{term}:{index}"))
        self.assertEqual([candidate.candidate for candidate in shown.waiting], ["max", "ann"])

    def test_elections_whose_names_extend_each_other_are_paged_once(self):
        for name in ("a", "a.b", "a0", "ab"):
            self.campaign(name, "ann")
        pages = self.all_pages("kv.elections", "elections", "election", group="orders", limit=1)
        self.assertEqual(pages, [["a.b"], ["a"], ["a0"], ["ab"]])

    def test_one_election_is_found_by_its_name(self):
        for name in ("a", "a.b"):
            self.campaign(name, "ann")
        self.assertEqual(self.all_pages("kv.elections", "elections", "election", group="orders", election="a"), [["a"]])

    def test_page_ends_after_many_candidates(self):
        self.patch(keys, "CANDIDATES_MAX", 2)
        for name, candidate in (("a", "ann"), ("a", "bob"), ("b", "ann")):
            self.campaign(name, candidate)
        self.assertEqual(self.all_pages("kv.elections", "elections", "election", group="orders"), [["a"], ["b"]])


class DocumentTests(KeyOperationCase):
    def test_saved_document_reaches_the_application(self):
        self.operate("kv.save", name="prices", text="tea: 2", format="yaml")
        self.assertEqual(self.wait(self.client.config.get("prices", dict)).value, {"tea": 2})

    def test_outdated_revision_changes_nothing(self):
        first = self.operate("kv.save", name="prices", text="1").revision
        self.operate("kv.save", name="prices", text="2", revision=first)
        self.assertRaises(Conflict, self.operate, "kv.save", name="prices", text="3", revision=first)
        self.assertEqual(self.operate("kv.document", name="prices").text, "2")

    def test_new_document_replaces_none(self):
        self.operate("kv.save", name="prices", text="1")
        self.assertRaises(Conflict, self.operate, "kv.save", name="prices", text="2")

    def test_documents_are_paged_by_realm(self):
        for realm, name in (("acme", "a"), ("acme", "b"), ("acme-2", "c"), ("default", "d")):
            self.operate("kv.save", realm=realm, name=name, text="1")
        self.assertEqual(self.all_pages("kv.documents", "documents", "name", realm="acme", limit=1), [["a"], ["b"]])
        self.assertEqual(sorted(self.operate("kv.documents").realms), ["acme", "acme-2", "default"])

    def test_viewers_learn_neither_name_nor_text_from_an_error(self):
        with capturedLogs() as events:
            self.assertRaises(BadBody, self.operate, "kv.save", name="hidden", text="hidden: [", format="yaml")
        log = " ".join(map(formatEvent, events))
        self.assertIn("kv.save", log)
        self.assertNotIn("hidden", log + repr(self.operate("node.refusals")))
