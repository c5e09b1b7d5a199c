"""Validates and appends proposals on the Raft leader (Raft paper, section 5.3; Raft thesis, section 4.1)."""

from __future__ import annotations

from relay.cluster.raft.codec import decode_conf_change
from relay.cluster.raft.describe import describe_conf_change
from relay.cluster.raft.errors import ProposalDropped, RaftInvariantError
from relay.cluster.raft.logger import DEBUG, INFO, emit
from relay.cluster.raft.replication import append_entries, broadcast_append
from relay.cluster.raft.state import RaftState
from relay.cluster.raft.types import ENTRY_NORMAL, NONE, Entry, as_v2


def propose(raft: RaftState, entries: tuple[Entry, ...]) -> None:
    """Append ``entries`` and send them to all peers. Raises :class:`ProposalDropped` if they are not appended.

    A membership change that is not currently allowed is replaced by an empty entry.
    """
    if not entries:
        raise RaftInvariantError(f"{raft.id:x} stepped empty MsgProp")
    if raft.id not in raft.progress:
        # Removed from the configuration while leading.
        raise ProposalDropped
    if raft.lead_transferee != NONE:
        emit(
            raft.logger,
            DEBUG,
            "%x [term %d] transfer leadership to %x is in progress; dropping proposal",
            raft.id,
            raft.term,
            raft.lead_transferee,
        )
        raise ProposalDropped

    for entry in entries:
        if entry.type != ENTRY_NORMAL:
            entries = _with_changes_checked(raft, entries)
            break
    if not append_entries(raft, entries):
        raise ProposalDropped
    broadcast_append(raft)


def _with_changes_checked(raft: RaftState, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
    """Replace disallowed membership changes with empty entries, and record the index of the last allowed one."""
    checked = []
    for offset, entry in enumerate(entries, 1):
        if entry.type != ENTRY_NORMAL:
            change = decode_conf_change(entry)
            refusal = _conf_change_refusal(raft, leaves_joint_config=not as_v2(change).changes)
            if refusal and not raft.options.disable_conf_change_validation:
                if raft.logger.level <= INFO:
                    emit(
                        raft.logger,
                        INFO,
                        "%x ignoring conf change %s at config %s: %s",
                        raft.id,
                        describe_conf_change(change),
                        raft.configuration,
                        refusal,
                    )
                entry = Entry(ENTRY_NORMAL)
            else:
                raft.pending_conf_index = raft.log.last_index + offset
        checked.append(entry)
    return tuple(checked)


def _conf_change_refusal(raft: RaftState, leaves_joint_config: bool) -> str:
    """Return the reason why a membership change cannot be accepted now, or '' if it can.

    The check uses the last applied configuration. That configuration may be out of date, so a valid change is sometimes
    rejected.
    """
    joint = bool(raft.configuration.outgoing)
    if raft.pending_conf_index > raft.log.applied:
        return f"possible unapplied conf change at index {raft.pending_conf_index} (applied to {raft.log.applied})"
    if joint and not leaves_joint_config:
        return "must transition out of joint config first"
    if not joint and leaves_joint_config:
        return "not in joint state; refusing empty conf change"
    return ""
