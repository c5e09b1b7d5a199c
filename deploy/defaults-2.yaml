
# The settings for a new site, appended from deploy/defaults-2.yaml. See docs/reference/defaults.md.
defaults_version: 2                     # the defaults for whatever this file leaves out; no upgrade changes them

user_budget:                            # so that one user cannot block the others; API keys and plugins have no budget
  bytes_per_hour_max: 4MiB              # stored in histories, inboxes, queues and retained messages
  names_per_hour_max: 100               # different channels, inboxes and queues that they are stored in
  inbox_ttl_s: 7d                       # how long a user's push waits in an inbox before it is deleted
  calls_max: 100                        # unanswered calls to connected services; plugins have a limit of their own
  sessions_max: 50                      # to exempt a service from all this, give it the permission unmetered: ["**"]
  patterns_max: 64                      # subscriptions with wildcards or groups, in all of a user's sessions together
  frame_bytes_max: 16KiB                # a user's largest message; a larger one can keep the node busy for a second

limits:                                 # for each session, also a service's; a user can take sessions_max times as much
  subscriptions_max: 300
  subscription_bytes_max: 256KiB        # their options together, such as the info for presence
  registrations_max: 200                # procedures
  routes_max: 500                       # routing keys that those procedures have bound
  pending_bytes_max: 1MiB               # unanswered calls; if you raise frame_bytes_max, raise this too
  will_bytes_max: 8KiB

history:
  page_bytes_max: 32KiB                 # one read of a history, and so one result of WAMP's get_events
  session_live_bytes_max: 1MiB          # the events that a session's subscriptions hold back
