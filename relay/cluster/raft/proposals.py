"""Validates and appends proposals on the Raft leader (Raft paper, section 5.3; Raft thesis, section 4.1)."""

from __future__ import annotations

from relay.cluster.raft.codec import decode_conf_change
from relay.cluster.raft.describe import describe_conf_change
from relay.cluster.raft.errors import ProposalDropped, RaftInvariantError
from relay.cluster.raft.logger import DEBUG, INFO, emit
from relay.cluster.raft.replication import append_entries, broadcast_append
from relay.cluster.raft.state import RaftState
from relay.cluster.raft.types import ENTRY_NORMAL, NONE, Entry, as_v2


def propose(r: RaftState, entries: tuple[Entry, ...]) -> None:
    """Append ``entries`` and send them to all peers. Raises :class:`ProposalDropped` if they are not appended.

    A membership change that is not currently allowed is replaced by an empty entry.
    """
    if not entries:
        raise RaftInvariantError(f"{r.id:x} stepped empty MsgProp")
    if r.id not in r.progress:
        # Removed from the configuration while leading.
        raise ProposalDropped
    if r.lead_transferee != NONE:
        emit(
            r.logger,
            DEBUG,
            "%x [term %d] transfer leadership to %x is in progress; dropping proposal",
            r.id,
            r.term,
            r.lead_transferee,
        )
        raise ProposalDropped
    for entry in entries:
        if entry.type != ENTRY_NORMAL:
            entries = _with_changes_checked(r, entries)
            break
    if not append_entries(r, entries):
        raise ProposalDropped
    broadcast_append(r)


def _with_changes_checked(r: RaftState, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
    """Replace disallowed membership changes with empty entries, and record the index of the last allowed one."""
    checked = []
    for offset, entry in enumerate(entries, 1):
        if entry.type != ENTRY_NORMAL:
            change = decode_conf_change(entry)
            refusal = _refusal(r, leaves_joint_config=not as_v2(change).changes)
            if refusal and not r.options.disable_conf_change_validation:
                if r.logger.level <= INFO:
                    emit(
                        r.logger,
                        INFO,
                        "%x ignoring conf change %s at config %s: %s",
                        r.id,
                        describe_conf_change(change),
                        r.configuration,
                        refusal,
                    )
                entry = Entry(ENTRY_NORMAL)
            else:
                r.pending_conf_index = r.log.last_index + offset
        checked.append(entry)
    return tuple(checked)


def _refusal(r: RaftState, leaves_joint_config: bool) -> str:
    """Return the reason why a membership change cannot be accepted now, or '' if it can.

    The check uses the last applied configuration. That configuration may be out of date, so a valid change is sometimes
    rejected.
    """
    joint = bool(r.configuration.outgoing)
    if r.pending_conf_index > r.log.applied:
        return f"possible unapplied conf change at index {r.pending_conf_index} (applied to {r.log.applied})"
    if joint and not leaves_joint_config:
        return "must transition out of joint config first"
    if not joint and leaves_joint_config:
        return "not in joint state; refusing empty conf change"
    return ""
