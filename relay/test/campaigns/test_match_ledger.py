"""The checker of matches must find each kind of violation."""

from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.faults.match_ledger import PlayerRecord, Receipt, Result, find_violations


class ViolationTests(SynchronousTestCase):
    def setUp(self):
        """Record a correct match, in which a crash has undone the move b."""
        receipts = [Receipt("a", "old", 1, 1), Receipt("b", "old", 5, 1), Receipt("c", "new", 12, 2)]
        self.player = PlayerRecord(receipts, rollbacks=1, winning_moves=["c"], count=2, reason="closed", left_s=13)
        self.results = [Result("match.1", ["a", "c"], 12, "")]

    def violations(self, has_crash=True, **changes):
        players = [replace(self.player, **changes)]
        return "; ".join(find_violations(players, self.results, has_crash=has_crash, is_full=False))

    def test_correct_match_with_a_repeated_result(self):
        self.results *= 2
        self.assertEqual(self.violations(), "")

    def test_missing_result(self):
        self.results.clear()
        self.assertIn("no result", self.violations())

    def test_different_results(self):
        self.results.append(replace(self.results[0], moves=["a"]))
        self.assertIn("different results", self.violations())

    def test_second_match_with_the_same_name(self):
        self.results.append(replace(self.results[0], match="another"))
        self.assertIn("another match", self.violations())

    def test_loss_in_an_orderly_stop(self):
        self.assertIn("without a crash", self.violations(has_crash=False))

    def test_loss_of_more_than_an_interval(self):
        self.results[0].moves.remove("a")
        self.assertIn("undid 4.0 s", self.violations())

    def test_two_copies(self):
        self.player.receipts.append(Receipt("d", "new", 4, 2))
        self.assertIn("two copies", self.violations())

    def test_finished_match_that_returns(self):
        self.player.receipts.append(Receipt("d", "third", 20, 3))
        self.assertIn("after it had finished", self.violations())

    def test_only_an_operator_may_cut_a_match_short(self):
        self.results[0].interruption = "operator"
        self.assertEqual(self.violations(is_operator=True, closed_s=13), "")
        self.assertIn("cut short", self.violations())

    def test_confirmed_close_that_is_undone(self):
        self.assertIn("after room.close", self.violations(is_operator=True, closed_s=6))

    def test_end_that_is_undone(self):
        self.assertIn("end that was undone", self.violations(winning_moves=["b"]))

    def test_refused_move_that_counts(self):
        self.assertIn("refused move", self.violations(refused=["a"]))

    def test_lost_seat(self):
        self.assertIn("seat ended early", self.violations(reason="lost", left_s=8))

    def test_silent_rollback(self):
        self.assertIn("not told", self.violations(rollbacks=0))

    def test_outdated_final_state(self):
        self.assertIn("final state differs", self.violations(count=3))

    def test_room_that_is_closed_while_set_aside_has_no_final_state(self):
        self.assertEqual(self.violations(count=3, was_set_aside=True), "")
