"""Runs a sample of the bit flip campaign."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns import bit_flips


class BitFlipTests(SynchronousTestCase):
    def test_every_flip_is_reported_or_harmless(self):
        self.assertEqual(set(bit_flips.run(flips=120, seed=1)) - {"harmless"}, {"reported"})

    def test_keys_and_revocations(self):
        for name in bit_flips.SIDE_FILES:
            self.assertEqual(set(bit_flips.run_on_side_file(name, flips=200, seed=1)) - {"harmless"}, {"reported"})
