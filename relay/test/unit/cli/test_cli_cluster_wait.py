"""Tests for ``relay cluster status --wait`` while the node is still starting."""

from unittest.mock import AsyncMock

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli import client_run
from relay.cli.exit_codes import CANNOT_CONNECT, REFUSED
from relay.cli.main import cli
from relay.client.protocol.connection import CannotConnect
from relay.errors import Unauthenticated

NOT_LISTENING = CannotConnect("Connection refused")


class WaitTests(SynchronousTestCase):
    def setUp(self):
        self.patch(client_run, "_CONNECT_RETRY_S", 0)
        self.client = AsyncMock()
        self.client.call.return_value.value = {"well": True}

    def exit_code(self, options, attempts):
        self.patch(client_run, "connect", AsyncMock(side_effect=attempts))
        return CliRunner().invoke(cli, f"cluster status {options}", catch_exceptions=False).exit_code

    def test_starting_node_is_awaited(self):
        self.assertEqual(self.exit_code("--wait 60", [NOT_LISTENING, NOT_LISTENING, self.client]), 0)

    def test_wrong_credentials_are_not_tried_again(self):
        self.assertEqual(self.exit_code("--wait 60", [Unauthenticated("wrong key"), self.client]), REFUSED)

    def test_waiting_ends(self):
        self.assertEqual(self.exit_code("--wait 0.01", NOT_LISTENING), CANNOT_CONNECT)

    def test_there_is_one_attempt_without_wait(self):
        self.assertEqual(self.exit_code("", [NOT_LISTENING, self.client]), CANNOT_CONNECT)
