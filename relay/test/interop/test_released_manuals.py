"""Runs the programs and configurations that users have copied from the manual of the last release."""

from relay.test.support.releases import RELEASES
from relay.test.support.scenarios import released_manuals as manuals


class Release10Tests(manuals.Manual10Tests, manuals.ReleaseCase):
    def test_release_is_the_last(self):
        self.assertEqual(self.release, len(RELEASES), "move this class to test_older_manuals, and add the new release")
