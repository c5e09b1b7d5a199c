
# The settings for a new site, appended from deploy/defaults-2.yaml. See docs/reference/defaults.md.
defaults_version: 2                     # the defaults for whatever this file leaves out; no upgrade changes them

user_budget:                            # so that one user cannot block the others; API keys and plugins have no budget
  bytes_per_hour_max: 4MiB              # stored in histories, inboxes, queues and retained messages
  names_per_hour_max: 100               # different channels, inboxes and queues that they are stored in
  inbox_ttl_s: 7d                       # how long a user's push waits in an inbox before it is deleted
  calls_max: 100                        # unanswered calls to connected services; plugins have a limit of their own
  sessions_max: 50                      # to exempt a service from all this, give it the permission unmetered: ["**"]
