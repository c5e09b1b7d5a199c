# The configuration of the image and of all Compose files. It holds no secrets: they come from the environment, in
# the variables that deploy/make_secrets.py writes. docs/reference/configuration.md lists all settings.

data: /var/lib/relay/data

listeners:
  - name: web                           # browsers, apps and your back end
    address: tcp:8080
    protocols: [http, websocket]
    websocket: {origins: ["http://localhost:5173"]}       # the sites whose pages may connect
    http: {demo: false, console: false, openapi: false}
  - name: stream                        # TCP clients and the relay command
    address: tcp:8000
    protocols: [relay]
  - name: admin                         # the console and metrics; keep this port private
    address: tcp:9080
    protocols: [admin]

auth:
  order: [key, static, jwt, http, procedure]    # every way to log in except anonymous
  jwt:
    - name: app
      algorithms: [HS256]
      secret: {env: TOKEN_KEY}
      permissions:                      # for tokens without a permissions claim
        publish: ["room.*", "users.{user}.**"]
        subscribe: ["room.*", "users.{user}.**"]
        presence: ["room.*"]

api:
  keys:                                 # add your own keys after these two, which are matched by position
    - {name: backend, role: publish}    # its hash is RELAY_API__KEYS__0__HASH
    - name: operator                    # its hash is RELAY_API__KEYS__1__HASH
      role: admin
      realm: "*"                        # sees all realms, and may back up their data
      session_listeners: [stream]       # where the relay command may use it as --token

channels:
  - {pattern: "room.*", history: {kind: durable, messages_max: 1000, bytes_max: 8MiB, age_s_max: 1d}}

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
