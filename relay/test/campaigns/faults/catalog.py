"""Names the deployments, workloads and faults of the campaign."""

from __future__ import annotations

import signal
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import attrs

from relay.test.campaigns.faults import (
    data_faults,
    disk_faults,
    flooded_disks,
    full_store,
    holder_faults,
    leader_faults,
    log_faults,
    long_jobs,
    match_faults,
    member_faults,
    moves,
    network_faults,
    poison,
    process_faults,
    redis_faults,
    rollouts,
    session_faults,
)
from relay.test.campaigns.faults.absent_members import AbsentMembers
from relay.test.campaigns.faults.config_documents import ConfigDocuments
from relay.test.campaigns.faults.data_faults import TARGETS
from relay.test.campaigns.faults.deployment import Deployment, SingleNode, Workers
from relay.test.campaigns.faults.holders import Holders
from relay.test.campaigns.faults.jobs import Jobs
from relay.test.campaigns.faults.key_groups import KeyGroups
from relay.test.campaigns.faults.keys import Keys
from relay.test.campaigns.faults.limited_queues import LimitedQueues
from relay.test.campaigns.faults.locks import Locks
from relay.test.campaigns.faults.matches import Matches
from relay.test.campaigns.faults.memory_topics import MemoryTopics
from relay.test.campaigns.faults.messages import Messages
from relay.test.campaigns.faults.mqtt import MqttDevices
from relay.test.campaigns.faults.presence import Presence
from relay.test.campaigns.faults.raft_cluster import (
    ColocatedCluster,
    DiscoveredCluster,
    OneGroupCluster,
    RaftCluster,
    SmallLog,
)
from relay.test.campaigns.faults.receivers import Receivers
from relay.test.campaigns.faults.redis_deployments import RedisCluster, RedisHistories, Sentinel, SingleRedis
from relay.test.campaigns.faults.retained import RetainedValues
from relay.test.campaigns.faults.retries import Retries
from relay.test.campaigns.faults.roaming_sessions import RoamingSessions
from relay.test.campaigns.faults.rollbacks import Rollbacks
from relay.test.campaigns.faults.scene import Scene
from relay.test.campaigns.faults.schedules import Schedules
from relay.test.campaigns.faults.settings import DAY_S
from relay.test.campaigns.faults.subscriptions import Broadcasts, Patterns
from relay.test.campaigns.faults.terms import Terms
from relay.test.campaigns.faults.tracked_jobs import TrackedJobs
from relay.test.campaigns.faults.wills import Wills

HOUR_S: Final = 3600

DEPLOYMENTS: Final = {
    "single": SingleNode,
    "workers": Workers,
    "cluster": RaftCluster,
    "one-group": OneGroupCluster,
    "colocated": ColocatedCluster,
    "discovery": DiscoveredCluster,
    "small-log": SmallLog,
    "redis": SingleRedis,
    "sentinel": Sentinel,
    "redis-cluster": RedisCluster,
    "redis-histories": RedisHistories,
    "to-cluster": moves.MovingToCluster,
    "to-redis": moves.MovingToRedis,
}
WORKLOADS: Final = {
    "keys": Keys,
    "key_groups": KeyGroups,
    "messages": Messages,
    "mqtt": MqttDevices,
    "receivers": Receivers,
    "absent_members": AbsentMembers,
    "memory_topics": MemoryTopics,
    "roaming_sessions": RoamingSessions,
    "retries": Retries,
    "rollbacks": Rollbacks,
    "schedules": Schedules,
    "locks": Locks,
    "holders": Holders,
    "presence": Presence,
    "patterns": Patterns,
    "broadcasts": Broadcasts,
    "jobs": Jobs,
    "tracked": TrackedJobs,
    "retained": RetainedValues,
    "documents": ConfigDocuments,
    "terms": Terms,
    "wills": Wills,
    "rollouts": rollouts.Rollouts,
    "long_jobs": long_jobs.LongJobs,
    "matches": Matches,
    "moves": moves.MovedData,
    "poison": poison.PoisonedQueues,
    "limits": LimitedQueues,
}


@attrs.frozen
class Fault:
    """A named fault.

    Attributes:
        run: Injects the fault, and repairs it.
        target: The part that a deployment must have.
        needs: The facilities without which it is skipped, with spaces: network, strace, mount, plugin, rollout,
            limits, matches or poison.
        prepare: Runs before the round's clients start.
    """

    name: str
    run: Callable[[Scene], Awaitable[None]]
    target: str = "node"
    needs: str = ""
    prepare: Callable[[Deployment], Awaitable[None]] | None = None


def _of_both(name: str, run: Callable[..., Awaitable[None]], target: str, needs: str = "") -> list[Fault]:
    """Return the fault for the leader and for a follower. A single node counts as the leader."""
    follower_target = {"node": "peers", "disk": "raft"}.get(target, target)
    return [
        Fault(f"{name}-leader", partial(run, role="leader"), target, needs),
        Fault(f"{name}-follower", partial(run, role="follower"), follower_target, needs),
    ]


_FAULTS: Final = (
    Fault("none", process_faults.do_nothing),
    *_of_both("kill", process_faults.kill, "node"),
    *_of_both("stop", process_faults.pause, "node"),
    *_of_both("term", process_faults.terminate, "node"),
    *_of_both("restart", process_faults.restart, "node"),
    Fault("roll-term", partial(rollouts.roll, in_place=False), "node", "rollout"),
    Fault("roll-restart", partial(rollouts.roll, in_place=True), "node", "rollout"),
    Fault("roll-long", long_jobs.roll_three_times, "node", "rollout limits"),
    Fault("match-kill", match_faults.kill_host, "node", "matches"),
    Fault("match-kill-gate", match_faults.kill_gate, "peers", "matches"),
    Fault("match-kill-worker", match_faults.kill_worker, "workers", "matches"),
    Fault("match-kill-redis", match_faults.kill_redis, "single redis", "matches"),
    Fault("match-stop", match_faults.pause_host, "node", "matches"),
    Fault("match-cut", match_faults.cut_host, "peers", "matches network"),
    Fault("match-full", match_faults.fill_keys, "node", "matches"),
    Fault("match-roll-term", partial(match_faults.roll, signal_number=signal.SIGTERM), "node", "matches"),
    Fault("match-roll-restart", partial(match_faults.roll, signal_number=signal.SIGUSR2), "node", "matches"),
    Fault("poison-job", poison.run_fatal_job, "node", "poison"),
    Fault("poison-match", poison.run_hanging_match, "node", "matches poison"),
    Fault("kill-all", process_faults.kill_all, "peers"),
    Fault("stop-long", process_faults.pause_long, "peers"),
    Fault("stop-all", process_faults.pause_all, "peers"),
    Fault("kill-worker", process_faults.kill_worker, "workers"),
    Fault("stop-worker", process_faults.pause_worker, "workers"),
    *_of_both("cut", partial(network_faults.cut, ways="both"), "peers", "network"),
    *_of_both("deaf", partial(network_faults.cut, ways="in"), "peers", "network"),
    *_of_both("mute", partial(network_faults.cut, ways="out"), "peers", "network"),
    Fault("cut-link", network_faults.cut_half, "peers", "network"),
    Fault("cut-long", network_faults.cut_until_unready, "peers", "network"),
    Fault("kill-holder", holder_faults.kill, "peers", "plugin"),
    Fault("stop-holder", holder_faults.pause, "peers", "plugin"),
    Fault("cut-holder", holder_faults.cut, "peers", "plugin network"),
    Fault("loss", network_faults.lose_packets, "peers", "network"),
    *_of_both("narrow", network_faults.narrow, "raft", "network"),
    Fault("flood-leader", network_faults.flood, "raft"),
    Fault("switch-leaders", leader_faults.switch_placement, "colocation"),
    Fault("reset", redis_faults.reset_connections, "redis store", "network"),
    Fault("lost-replies", redis_faults.lose_replies, "redis store", "network"),
    Fault("migrate-transfer", partial(session_faults.migrations, kill=False), "raft"),
    Fault("migrate-kill", partial(session_faults.migrations, kill=True), "peers"),
    Fault("revoke-cut", session_faults.revocations, "peers", "network"),
    Fault("revoke-outage", session_faults.logins_without_redis, "redis store", "network"),
    Fault("revoke-skew", session_faults.revocations_with_slow_clock, "redis store"),
    Fault("clock-ahead", partial(data_faults.wrong_clock, offsets_s=[3 * DAY_S]), "peers"),
    Fault("clock-behind", partial(data_faults.wrong_clock, offsets_s=[-3 * DAY_S]), "peers"),
    Fault("clock-leader", partial(data_faults.wrong_clock, offsets_s=[0, HOUR_S, -HOUR_S, 3 * DAY_S]), "peers"),
    # A single node has to believe its clock, so this step is shorter than the lifetime of any message.
    Fault("clock-step", partial(data_faults.wrong_clock, offsets_s=[0, -600, 0]), "own clock"),
    *(Fault(f"flip-{kind}", partial(data_faults.flipped_bit, names=TARGETS[kind]), "raft") for kind in TARGETS),
    *(Fault(f"lost-write-{kind}", partial(data_faults.lost_write, names=TARGETS[kind]), "raft") for kind in TARGETS),
    Fault("lost-writes", data_faults.lost_writes, "raft"),
    *_of_both("full", disk_faults.fill_disk, "disk", "mount"),
    Fault("flood-disks", flooded_disks.flood_and_purge, "disk", "mount"),
    Fault("full-log", log_faults.keep_filling_log, "small log", prepare=log_faults.overfill_log),
    Fault("full-store", full_store.fill_store, "node", "limits"),
    Fault("full-redis", redis_faults.fill_memory, "redis store"),
    *_of_both("sync-fails", disk_faults.fail_syncs, "raft", "strace"),
    *_of_both("sync-slow", disk_faults.slow_syncs, "disk", "strace"),
    Fault("sync-slow-redis", partial(disk_faults.slow_syncs, role="redis"), "redis store", "strace"),
    *_of_both("erased", member_faults.erase, "raft"),
    Fault("erased-founder", partial(member_faults.erase, role="leader"), "discovery"),
    Fault("stale-follower", member_faults.restore_old_copy, "raft"),
    Fault("wrong-file", member_faults.wrong_file, "raft"),
    Fault("wrong-secret", member_faults.wrong_secret, "raft"),
    Fault("replace", redis_faults.replace_node, "redis store"),
    Fault("kill-redis", redis_faults.restart, "single redis"),
    Fault("stop-redis", partial(process_faults.pause, role="redis"), "single redis"),
    Fault("failover", redis_faults.fail_over, "replicas"),
    Fault("failover-hang", partial(redis_faults.fail_over, hang=True), "replicas"),
    Fault("failover-replace", redis_faults.replace_node_in_failover, "replicated store"),
    Fault("reshard", redis_faults.reshard, "shards"),
    Fault("move", moves.move, "move"),
)
FAULTS: Final = {fault.name: fault for fault in _FAULTS}
"""All faults by name.

``leader`` and ``follower`` are the roles at the start of the round. ``deaf`` drops a node's incoming packets, and
``mute`` its outgoing ones.
"""

COMMON_FAULTS: Final = (
    "kill-leader",
    "stop-leader",
    "restart-leader",
    "roll-term",
    "match-kill",
    "stop-long",
    "stop-holder",
    "kill-worker",
    "cut-leader",
    "cut-link",
    "switch-leaders",
    "reset",
    "lost-replies",
    "clock-ahead",
    "clock-step",
    "full-leader",
    "flood-disks",
    "full-log",
    "full-store",
    "full-redis",
    "sync-slow-leader",
    "sync-slow-redis",
    "kill-redis",
    "failover",
    "reshard",
    "move",
)
"""One fault of each kind."""
