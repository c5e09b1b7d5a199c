"""Tests for fetching stored files with ``relay expose --forever``, when its output or the store is missing."""

import asyncio
import errno
import tempfile
from pathlib import Path
from unittest import mock

from twisted.trial.unittest import SynchronousTestCase

from relay.cli import terminal, tunnels_forever
from relay.cli.tunnels_report import StateReporter
from relay.client.files.receiving import Received, Receiver
from relay.client.tunnels.options import Receiving, TunnelsFile
from relay.errors import ConnectionClosed, Full, Unsupported


class MissingStoreTests(SynchronousTestCase):
    def setUp(self):
        self.client = mock.Mock(state="ready", call=mock.AsyncMock(side_effect=Unsupported("no store")))
        self.receiver = Receiver(self.client, Path("incoming"), lambda incoming: True)
        asyncio.run(self.receiver.waiting())

    def test_node_is_asked_once(self):
        self.assertEqual(asyncio.run(self.receiver.waiting()), [])
        self.assertEqual(self.client.call.call_count, 1)

    def test_node_is_asked_again_after_a_reconnect(self):
        self.client.welcome = mock.Mock()
        asyncio.run(self.receiver.waiting())
        self.assertEqual(self.client.call.call_count, 2)


class LostOutputTests(SynchronousTestCase):
    def count_fetches(self, write_error, fetch_error=None):
        """Run the command until it has tried to fetch two files, and return how many it has tried."""
        client = mock.Mock(state="ready", wait_closed=mock.AsyncMock(return_value=None))
        receiver = mock.AsyncMock()
        receiver.__aexit__.return_value = False
        receiver.waiting.return_value = [mock.Mock(), mock.Mock()]
        create_receiver = mock.Mock(return_value=receiver)

        def fetch(file):
            if receiver.fetch.call_count == 2:
                client.state = "closed"
            if fetch_error is not None:
                raise fetch_error
            on_received = create_receiver.call_args.args[3]
            on_received(Received("ann", Path("notes.txt"), 5))

        receiver.fetch.side_effect = fetch
        self.patch(tunnels_forever, "Receiver", create_receiver)
        self.patch(terminal, "_write", mock.Mock(side_effect=write_error))
        directory = self.enterContext(tempfile.TemporaryDirectory())
        plan = TunnelsFile(receive=Receiving(directory=directory, senders=("ann",)))
        entries = tunnels_forever.Entries(client, {"as_json": True}, StateReporter(as_json=True, quiet=True), {})
        self.assertRaises(ConnectionClosed, asyncio.run, entries.run(plan))
        return receiver.fetch.call_count

    def test_reader_of_the_output_has_gone(self):
        self.assertEqual(self.count_fetches(BrokenPipeError()), 2)

    def test_disk_of_the_files_and_the_log_is_full(self):
        self.assertEqual(self.count_fetches(OSError(errno.ENOSPC, "no space"), Full("the disk is full")), 2)
