"""Runs the programs and configurations from the manuals of the releases before the last."""

from relay.test.support.scenarios import released_manuals as manuals


class Release1Tests(manuals.Manual1Tests, manuals.ReleaseCase):
    pass


class Release2Tests(manuals.Manual2Tests, manuals.ReleaseCase):
    pass


class Release3Tests(manuals.Manual3Tests, manuals.ReleaseCase):
    pass


class Release4Tests(manuals.Manual4Tests, manuals.ReleaseCase):
    pass


class Release5Tests(manuals.Manual5Tests, manuals.ReleaseCase):
    pass


class Release6Tests(manuals.Manual6Tests, manuals.ReleaseCase):
    pass


class Release7Tests(manuals.Manual7Tests, manuals.ReleaseCase):
    pass


class Release8Tests(manuals.Manual8Tests, manuals.ReleaseCase):
    pass


class Release9Tests(manuals.Manual9Tests, manuals.ReleaseCase):
    pass
