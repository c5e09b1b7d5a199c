"""Lists the modules that ``bin/mutate`` mutates, and the test modules that it runs by default."""

import re

from relay.test.support.paths import PACKAGE, TESTS
from relay.test.tools.discovery import find_test_files

TARGETS = (
    "admin/auth.py",
    "admin/dispatcher.py",
    "admin/handlers/_jobs.py",
    "admin/handlers/revocations.py",
    "compat/crossbar/*.py",
    "core/auth/*.py",
    "core/authorization.py",
    "core/channel_access.py",
    "core/channels/subscribe_access.py",
    "core/channels/subscription_grants.py",
    "core/http_hooks/*.py",
    "core/read_approvals.py",
    "core/permissions.py",
    "core/queues/_job_*.py",
    "core/rpc/*_access.py",
    "core/sessions/stored/grant_records.py",
    "core/sessions/in_process.py",
    "core/sessions/rights.py",
    "core/sessions/role_change.py",
    "core/sessions/undelivered.py",
    "core/wamp/meta_visibility.py",
    "dialects/wamp/handshake.py",
    "nat/ice/turn/*.py",
    "node/redis/*.py",
)

UNIT_DIRECTORIES = ("admin", "app", "core", "dialects", "redis")
OTHER_UNIT_TESTS = (
    "test_access_settings",
    "test_auth_service",
    "test_broker_imports",
    "test_centrifugo_access",
    "test_cluster_time",
    "test_config_check",
    "test_crossbar_import",
    "test_deployment_wiring",
    "test_in_process_access",
    "test_network_operations",
    "test_raft_procedures",
    "test_revocation_warnings",
    "test_secure_listener",
    "test_shared_tables",
    "test_side_files",
    "test_tunnel_usage",
    "test_turn",
    "test_upload_access",
)
EXCLUDED_TESTS = re.compile("model|garbage|storms|grpc_schema")
"""Slow or randomized modules."""

SERVER_TESTS = (
    "test_crossbar_node",
    "test_redis_expiry_nodes",
    "test_redis_membership",
    "test_redis_move",
    "test_redis_nodes",
    "test_redis_peers",
    "test_redis_rejoin",
    "test_redis_requirements",
    "test_redis_store_nodes",
    "test_redis_users",
)
"""The modules that start real nodes and a real Redis."""


def find_targets():
    """Return the paths of the modules to mutate."""
    paths = []
    for pattern in TARGETS:
        matches = sorted(PACKAGE.glob(pattern))
        if not matches:
            raise FileNotFoundError(f"relay/{pattern} does not exist; update TARGETS in {__file__}")
        paths += matches
    return paths


def find_unit_tests():
    """Return the names of the test modules that start no servers."""
    paths = [path for directory in UNIT_DIRECTORIES for path in find_test_files(TESTS / "unit" / directory)]
    names = {path.stem for path in paths if not EXCLUDED_TESTS.search(path.stem)}
    return sorted(names.union(OTHER_UNIT_TESTS))
