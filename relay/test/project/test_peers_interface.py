"""Checks that relay reaches other processes only through ``Peers``."""

import re

from twisted.trial.unittest import SynchronousTestCase

from relay.core.collaborators import HubCollaborators
from relay.core.hub import Hub
from relay.test.support.paths import ROOT


def files_matching(pattern, package="."):
    source = ROOT / "relay"
    paths = [path for path in (source / package).rglob("*.py") if not path.is_relative_to(source / "test")]
    return sorted(path.relative_to(source).as_posix() for path in paths if re.search(pattern, path.read_text("utf-8")))


class PeersInterfaceTests(SynchronousTestCase):
    def test_hub_has_no_second_interface_for_lookups(self):
        self.assertNotIn("lookups", dir(Hub) + dir(HubCollaborators))
        self.assertEqual(files_matching(r"hub\.lookups\b"), [])

    def test_core_does_not_use_the_shared_table(self):
        self.assertEqual(files_matching(r"internode\.lookups import", "core"), [])
