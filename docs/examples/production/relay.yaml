# One node behind nginx on the same machine. "relay config check FILE" says what is wrong; docs/reference/configuration.md has all
# settings.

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
  order: [jwt]                          # nobody comes in without a token
  anonymous: {enabled: false}
  jwt:
    - name: app
      algorithms: [HS256]
      secret: {file: /etc/relay/token-key}
      permissions:                      # where a token names none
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
