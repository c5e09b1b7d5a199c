# A relay node: relay run --config=relay.yaml
# Validate this file with "relay config check relay.yaml". See all settings with "relay config show relay.yaml".
%YAML 1.2
---
defaults_version: 1                 # the defaults for whatever this file leaves out; no upgrade changes them

data: ./relay-data                 # the data directory

listeners:                          # local only; for remote clients use tcp:8000 with tls
  - name: web                       # your pages, HTTP and WebSocket
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket, wamp, mqtt, centrifuge]    # wamp is for Autobahn
    http: {files: ./public}
    # Pages from other origins, such as your front end's development server, must be listed:
    # websocket: {origins: ["http://localhost:5173"]}
  - name: stream                    # TCP clients
    address: tcp:8000:interface=127.0.0.1
    protocols: [relay, wamp, mqtt]  # with logins, MQTT clients send a token as the password

auth:                               # every client needs a token: relay token create ann
  order: [key, static, jwt, http, procedure]    # every way to log in except anonymous
  jwt:
    - name: own
      algorithms: [HS256]
      secret: {file: relay-secrets/jwt-eae96851}
      permissions:                  # for tokens that specify none
        publish: [lobby, "room.**", "user.{user}.**"]
        subscribe: [chat, lobby, "room.**", "user.{user}.**"]
        presence: [lobby, "room.**"]
        push: ["**"]
        enqueue: []                 # queues that users may add jobs to; the HTTP API's keys may use all
        call: ["**"]
        register: ["hello.{user}"]

api:
  keys:                             # hashes of HTTP API keys; create another with: relay key api NAME
    # Both keys act only in the realm "default". To log out other tenants' users, add realm: NAME, or realm: "" for all.
    - name: backend                 # may only publish, push, enqueue, call and log users out
      role: publish
      hash: sha256$0ae2f46585f17408da09a8caeee819d7436a15bd81fdb0825bcf53afd31a4f3d
      may_log_out: true
    - name: operator                # may do everything in its realm, also in the console
      role: admin
      hash: sha256$76091bfef43e54891c7a90af218438c41634bbf933577490a5a2d3743f05a987
      session_listeners: [stream]   # where the relay command may use it as --token

channels:
  - {pattern: lobby, history: {}}   # keep recent messages for later subscribers

user_budget:                        # so that one user cannot block the others; API keys and plugins have no budget
  bytes_per_hour_max: 4MiB          # stored in histories, inboxes, queues and retained messages
  names_per_hour_max: 100           # different channels, inboxes and queues that they are stored in
  inbox_ttl_s: 7d                   # how long a user's push waits in an inbox before it is deleted
  calls_max: 100                    # unanswered calls to connected services; plugins have a limit of their own
  sessions_max: 50                  # to exempt a service from all this, give it the permission unmetered: ["**"]

handlers:
  plugins: ["chat:ChatPlugin"]      # the class ChatPlugin in chat.py
