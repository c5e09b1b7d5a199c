"""Tests which limit relay derives from a Redis server's reply to INFO."""

from twisted.trial.unittest import SynchronousTestCase

from relay.redis.memory import ServerMemory

GIB = 1 << 30


def memory_with(**fields):
    memory = ServerMemory()
    memory.observe({"total_system_memory": str(8 * GIB)} | {name: str(value) for name, value in fields.items()})
    return memory


def has_room(memory):
    return memory.owner_bytes_max(1, realm_bytes=0) >= 0


class LimitTests(SynchronousTestCase):
    def test_without_maxmemory_the_limit_is_half_of_the_machine(self):
        self.assertTrue(has_room(memory_with(maxmemory=0, used_memory=3 * GIB)))
        self.assertFalse(has_room(memory_with(maxmemory=0, used_memory=4 * GIB)))

    def test_maxmemory_replaces_that_limit(self):
        self.assertTrue(has_room(memory_with(maxmemory=7 * GIB, used_memory=6 * GIB)))

    def test_server_that_evicts_is_never_full(self):
        self.assertTrue(has_room(memory_with(maxmemory=GIB, used_memory=GIB - 1, maxmemory_policy="volatile-lru")))

    def test_own_writes_count_until_the_next_reply(self):
        memory = memory_with(maxmemory=GIB, used_memory=0)
        memory.charge(GIB)
        self.assertFalse(has_room(memory))
