# One node behind nginx on the same machine. Validate changes with "relay config check FILE".
# docs/reference/configuration.md lists all settings.

data: /var/lib/relay

listeners:
  - name: web                           # browsers and apps, through nginx
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket]
    proxies: {trusted: [127.0.0.1]}
  - name: local                         # programs on this machine, and "relay status"
    address: tcp:8000:interface=127.0.0.1
    protocols: [relay]

auth:
  order: [jwt]                          # every client needs a token
  anonymous: {enabled: false}
  jwt:
    - name: app
      algorithms: [HS256]
      secret: {file: /etc/relay/token-key}
      permissions:                      # for tokens without a permissions claim
        publish: ["room.*", "users.{user}.**"]
        subscribe: ["room.*", "users.{user}.**"]
        presence: ["room.*"]

channels:
  - {pattern: "room.*", history: {kind: durable, messages_max: 1000}}

queues:
  - {pattern: "jobs.**", dead_letter: ops.dead}

log:
  file: /var/log/relay/relay.log
  format: json
