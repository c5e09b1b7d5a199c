# One node behind nginx on the same machine. configure.py installs this file, and fills in the hashes of the API keys.
# Validate changes with "relay config check FILE". docs/reference/configuration.md lists all settings.

data: /var/lib/relay

listeners:
  - name: web                           # browsers, apps and your back end, through nginx
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket]
    proxies: {trusted: [127.0.0.1]}
    websocket: {origins: ["https://app.example.org"]}     # the sites whose pages may connect
    http: {page: false, openapi: false} # no demo, console or /relay.js
  - name: local                         # programs on this machine, and the relay command
    address: tcp:8000:interface=127.0.0.1
    protocols: [relay]
  - name: admin                         # the console and metrics; nginx does not forward to it
    address: tcp:9080:interface=127.0.0.1
    protocols: [admin]
    proxies: {trusted: [127.0.0.1]}

auth:
  order: [key, static, jwt, http, procedure]    # every way to log in except anonymous
  anonymous: {enabled: false}
  jwt:
    - name: app
      algorithms: [HS256]
      secret: {file: /etc/relay/token-key}
      permissions:                      # for tokens without a permissions claim
        publish: ["room.*", "users.{user}.**"]
        subscribe: ["room.*", "users.{user}.**"]
        presence: ["room.*"]

api:
  keys:                                 # create more with: relay key api NAME
    - name: backend                     # may only publish, push, enqueue and call
      role: publish
      hash: BACKEND_KEY_HASH
      session_listeners: [local]        # where the relay command may use it as --token
    - name: operator                    # may do everything in the realm "default", also in the console
      role: admin
      confined: false                   # may also use the key-value store, which all realms share
      hash: OPERATOR_KEY_HASH
      session_listeners: [local]

channels:
  - {pattern: "room.*", history: {kind: durable, messages_max: 1000}}

queues:                                 # the back end enqueues; a worker needs a token with the consume permission
  - {pattern: "jobs.**", dead_letter: ops.dead}

log:
  file: /var/log/relay/relay.log
  format: json
