"""Tests that ``Backend.list_rooms`` says when its list is incomplete."""

from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Backend


class RoomListTests(SynchronousTestCase):
    def list_rooms(self, *missing_by_page):
        pages = [{"rooms": [], "next": "more", "missing": missing} for missing in missing_by_page]
        pages[-1]["next"] = ""
        self.patch(Backend, "request", lambda *_, **fields: pages.pop(0))
        return Backend("http://127.0.0.1:1", api_key="k" * 40).list_rooms()

    def test_complete_list_misses_no_node(self):
        rooms = self.list_rooms([], [])
        self.assertEqual((rooms, rooms.missing), ([], ()))

    def test_node_that_is_missing_from_any_page_is_named_once(self):
        silent = [{"node": "2", "why": "no answer"}]
        self.assertEqual(self.list_rooms(silent, silent, []).missing, ("node 2: no answer",))
