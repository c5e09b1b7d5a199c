"""Tests the errors that share their code with others."""

from twisted.trial.unittest import SynchronousTestCase

from relay.core.hub import error_message
from relay.core.sessions.migration.messages import pack, unpack
from relay.errors import NoProvider
from relay.wire.binary import encode_frame
from relay.wire.error_cases import AllProvidersDeclined


class ErrorCaseTests(SynchronousTestCase):
    def test_client_gets_the_frame_of_the_base_class(self):
        frames = [encode_frame(error_message(cls("text"), 1)) for cls in (AllProvidersDeclined, NoProvider)]
        self.assertEqual(frames[0], frames[1])

    def test_buffered_error_keeps_its_case_when_its_session_migrates(self):
        errors = [error_message(AllProvidersDeclined(), 1), error_message(NoProvider(), 2)]
        (chunk,) = pack(errors, 0, 0)
        self.assertEqual([error.fields for error in unpack(chunk, 0, 0)], [error.fields for error in errors])
