"""When worker 0 kills a worker that is still draining, without ``timing.stop_max_s``."""

from unittest.mock import MagicMock, Mock

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.client.options import ClientOptions
from relay.config import Config
from relay.node.in_process.service import InProcessService
from relay.node.rooms import RoomService
from relay.node.stop_deadline import StopDeadline
from relay.node.workers.main import WorkerProcess
from relay.node.workers.supervisor import WorkerSupervisor


class DrainLimitTests(SynchronousTestCase):
    def seconds_until_kill(self, clients=(), rooms_s=0, hangs_at_s=200, **settings):
        clock = Clock()
        node = Mock(reactor=clock, config=msgspec.convert(settings, Config), worker=Mock(count=2))
        node.stop_deadline = StopDeadline(clock, lambda: None)
        supervisor = WorkerSupervisor(node)
        process = supervisor.workers[0].process = Mock()
        process.poll = lambda: -9 if process.kill.called else None

        stopped = supervisor.stopService()
        self.begin_drain(supervisor.workers[0], clients)
        migrated = Deferred()
        clock.callLater(rooms_s, migrated.callback, None)
        secondary = self.begin_migration(supervisor.workers[0], migrated)
        while not process.kill.called and clock.seconds() < 200:
            clock.advance(1)
            if clock.seconds() < hangs_at_s:
                WorkerProcess._tick(secondary)
        self.successResultOf(stopped)
        return clock.seconds()

    def begin_drain(self, worker, clients):
        service = InProcessService(Mock())
        service._clients = {Mock(options=options): None for options in clients}
        process = Mock(_draining=False, services={InProcessService: service})
        process._channel.send = lambda message: worker._message_received(message, [])
        WorkerProcess._drain(process)

    def begin_migration(self, worker, migrated):
        rooms = Mock(is_draining=False, _migrate_or_close_rooms=lambda: migrated)
        Deferred.fromCoroutine(RoomService._drain(rooms))
        process = MagicMock(_draining=True)
        process.services.__getitem__.return_value = rooms
        process._channel.send = lambda message: worker._message_received(message, [])
        return process

    def test_limit_begins_when_the_rooms_have_migrated(self):
        self.assertEqual(self.seconds_until_kill(rooms_s=100.5), 125)

    def test_worker_that_hangs_during_a_migration_is_killed(self):
        self.assertEqual(self.seconds_until_kill(rooms_s=1000, hangs_at_s=40.5), 65)

    def test_default_limit(self):
        self.assertEqual(self.seconds_until_kill(), 25)

    def test_shorter_wait_does_not_lower_the_limit(self):
        self.assertEqual(self.seconds_until_kill(timing={"drain_s": 1}), 25)

    def test_default_client_does_not_raise_the_limit(self):
        self.assertEqual(self.seconds_until_kill([ClientOptions()]), 25)

    def test_in_process_client_gets_its_close_timeout(self):
        self.assertEqual(self.seconds_until_kill([ClientOptions(close_timeout_s=60)]), 85)

    def test_last_client_gets_its_turn(self):
        self.assertEqual(self.seconds_until_kill(timing={"drain_s": 60}), 65)
