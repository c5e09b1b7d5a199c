"""Checks that the conformance suite covers every guide."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.interop.topologies import admin, changes, features, following, steady, tunnels
from relay.test.interop.topologies.promises import realms
from relay.test.support.paths import DOCS
from relay.test.support.requirements import require

BEHAVIOURS_BY_GUIDE = {
    "authentication": [admin.issued_token_is_valid_until_revoked, changes.new_node_knows_revocations],
    "backend": [features.back_end_reaches_a_websocket],
    "backpressure": [features.throttled_subscriber_gets_the_newest_state],
    "celery-and-channels": [steady.job_is_stored_once, steady.histories_are_identical, steady.patterns_match],
    "custom-protocols": [features.custom_protocol_gets_publications],
    "direct-messages": [steady.push_reaches_all_sessions, steady.inbox_reaches_its_user],
    "django": [features.back_end_reaches_a_websocket, steady.lists_and_kicks_cover_all_sessions],
    "files": [features.live_file_reaches_its_recipient, steady.stored_file_is_read_and_removed_elsewhere],
    "fleet": [steady.job_is_stored_once, features.plugin_reaches_all_processes, features.lock_passes_to_its_waiter],
    "games": [steady.players_share_a_room, steady.back_end_creates_and_lists_rooms],
    "history": [steady.histories_are_identical, features.last_value_is_deleted_everywhere],
    "http-api": [admin.api_publishes_in_bulk, steady.login_is_valid_everywhere],
    "http-hooks": [features.hook_rejects_before_anything_is_forwarded],
    "identity-providers": [admin.issued_token_is_valid_until_revoked],
    "key-value": [steady.keys_are_shared, steady.election_has_one_winner, features.watcher_sees_a_lease_expire],
    "live-queries": [steady.histories_are_identical, changes.recovery_hides_no_gap],
    "long-jobs": [admin.tracked_job_is_followed_anywhere, admin.tracked_job_is_cancelled_anywhere],
    "logging": [admin.plugins_and_their_errors_are_listed_anywhere],
    "peer-to-peer": [steady.peers_exchange_signals, following.conversation_survives_a_crash],
    "permissions": [features.private_channel_ends_with_its_token],
    "plugins": [features.hook_rejects_before_anything_is_forwarded, features.plugin_reaches_all_processes],
    "presence": [steady.presence_covers_all_members, features.changed_info_reaches_watchers],
    "publish-subscribe": [steady.patterns_match, features.tags_select_publications],
    "queues": [steady.job_is_stored_once, admin.dead_letters_are_managed_anywhere, changes.schedule_fires_once],
    "reconnection": [steady.session_resumes_elsewhere, changes.recovery_hides_no_gap],
    "rpc": [steady.calls_are_balanced, features.replies_are_streamed, features.cancellation_reaches_the_provider],
    "server-sent-events": [features.event_stream_gets_publications, steady.ticket_is_valid_once_anywhere],
    "streamed-answers": [admin.tracked_job_is_followed_anywhere, steady.histories_are_identical],
    "tasks": [features.lock_passes_to_its_waiter],
    "tenants": [realms.deleted_realm_is_empty_and_others_are_whole, admin.api_finds_and_calls_a_procedure],
    "transactions": [
        steady.job_is_stored_once,
        admin.tracked_job_is_cancelled_anywhere,
        admin.issued_token_is_valid_until_revoked,
    ],
    "tunnels": [tunnels.tunnel_has_one_owner_and_is_reachable_anywhere, tunnels.udp_tunnel_is_reachable_anywhere],
    "webhooks": [steady.webhook_reports_a_user_once, changes.pending_webhooks_survive_scale_in],
}
"""The main behaviours of each guide."""
GUIDES_WITHOUT_SERVER_FEATURES = {"autobahn", "clients", "embedding", "react", "testing"}
"""These describe a client library, or another way to start a node."""


class CoverageTests(SynchronousTestCase):
    def test_every_guide_has_a_behaviour(self):
        require("checkout")
        guides = {path.stem for path in (DOCS / "guides").glob("*.md")}
        self.assertEqual(guides - GUIDES_WITHOUT_SERVER_FEATURES, set(BEHAVIOURS_BY_GUIDE))
