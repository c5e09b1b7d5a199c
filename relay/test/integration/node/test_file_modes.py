"""Looks at every file of a data directory, and checks who may read it."""

import asyncio
import os
import stat

from twisted.trial.unittest import SynchronousTestCase

from relay.client import connect
from relay.test.support.polling import wait_until
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess

PERMISSIONS = {"publish": ["**"], "subscribe": ["**"], "call": ["$admin.**", "$raft.**", "$keys.orders.**"]}
SETTINGS = {
    "auth": {"anonymous": {"permissions": PERMISSIONS}},
    "channels": [{"pattern": "kept", "history": {"kind": "durable"}}],
}
PUBLIC_FILES = ("node.id", "charts.bin", "schedules.json")
"""The files that hold neither secrets nor anything about users."""
KEYS_AND_REVOCATIONS = {
    "revoked.jsonl",
    *(f"{name}.db{suffix}" for name in ("keys", "key-group.orders") for suffix in ("", "-wal", "-shm")),
}


def modes_in(directory):
    """Return the modes of the files, leaving out the subdirectories that only their owner can enter."""
    modes = {}
    for path in directory.iterdir():
        try:
            mode = path.stat().st_mode
        except FileNotFoundError:
            continue  # The node has renamed a temporary file.
        if not stat.S_ISDIR(mode):
            modes[path.name] = stat.S_IMODE(mode)
        elif mode & 0o077:
            modes |= {f"{path.name}/{name}": mode for name, mode in modes_in(path).items()}
    return modes


async def store_data(node, key_group=""):
    async with await connect(node.tcp) as client:
        await client.publish("kept", "secret")
        await client.keys.put("key", "secret")
        if key_group:
            await client.key_group(key_group).put("key", "secret")
        await client.pull("$admin.token.revoke", {"user": "eve"})
    wait_until((node.folder / "data" / "revoked.jsonl").exists, "the revocation to be saved")


class FileModeTests(SynchronousTestCase):
    def setUp(self):
        self.addCleanup(os.umask, os.umask(0o022))

    def start(self, node):
        self.addCleanup(node.close)
        self.data = node.folder / "data"
        self.data.mkdir()
        return node.start()

    def start_single_node(self):
        node = self.start(NodeProcess(SETTINGS | {"key_groups": [{"name": "orders"}]}))
        asyncio.run(store_data(node, "orders"))
        return node

    def assert_private(self):
        readable = [name for name, mode in modes_in(self.data).items() if mode & 0o077]
        # A file that is being replaced has a temporary name that contains its own.
        self.assertEqual([name for name in readable if not any(public in name for public in PUBLIC_FILES)], [])

    def test_single_node(self):
        self.start_single_node()
        self.assertLessEqual(KEYS_AND_REVOCATIONS, modes_in(self.data).keys())
        self.assert_private()

    def test_node_of_a_cluster(self):
        cluster = ClusterProcesses(voters=1, **SETTINGS)
        node = self.start(cluster.nodes[1])
        asyncio.run(cluster.founded("kept"))
        asyncio.run(cluster.leader())
        asyncio.run(store_data(node))
        self.assert_private()

    def test_existing_files_lose_only_the_access_of_others(self):
        node = self.start_single_node()
        node.kill()  # This leaves the journals behind.
        for name in KEYS_AND_REVOCATIONS:
            (self.data / name).chmod(0o664)
        node.start()
        modes = modes_in(self.data)
        self.assertEqual(
            {name: modes[name] for name in KEYS_AND_REVOCATIONS}, dict.fromkeys(KEYS_AND_REVOCATIONS, 0o660)
        )
