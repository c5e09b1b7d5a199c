# A relay node: relay run --config=relay.yaml
# Validate this file with "relay config check relay.yaml". See all settings with "relay config show relay.yaml".
%YAML 1.2
---
defaults_version: 2                 # the defaults for whatever this file leaves out; no upgrade changes them

handlers:
  plugins: ["chat:ChatPlugin"]      # the class ChatPlugin in chat.py
channels:
  - {pattern: lobby, history: {}}   # keep recent messages for later subscribers
  - {pattern: chat, history: {}}    # with {kind: durable}, they survive a restart

auth:                               # every client needs a token: relay token create ann
  jwt:
    - name: own
      algorithms: [HS256]
      secret: {file: relay-secrets/jwt-427bd650}
      permissions:                  # for tokens that specify none
        publish: [lobby, "room.**", "user.{user}.**"]
        subscribe: [chat, lobby, "room.**", "user.{user}.**"]
        presence: [chat, lobby, "room.**"]
        push: ["**"]
        enqueue: []                 # queues that users may add jobs to; the HTTP API's keys may use all
        call: ["**"]
        register: ["hello.{user}"]
  order: [key, static, jwt, http, procedure]    # every way to log in except anonymous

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

api:
  keys:                             # hashes of HTTP API keys; create another with: relay key api NAME
    - name: backend                 # may only publish, push, enqueue, call and log users out, in the realm "default"
      role: publish
      hash: sha256$64ec3eed0a7949c433861988d3e73e3af9868047c4db14f97aa6260c5d12f1b9
      may_log_out: true
    - name: operator                # may do everything, also in the console
      role: admin
      realm: ""                     # sees the sessions of all realms, and logs a user out in all
      hash: sha256$b21a2b060c5ebb32138e95e81f069a8360d0da33ec9692feb277ea00bdbc1757
      session_listeners: [stream]   # where the relay command may use it as --token

user_budget:                        # so that one user cannot block the others; API keys and plugins have no budget
  inbox_ttl_s: 7d                   # how long a user's push waits in an inbox before it is deleted
  frame_bytes_max: 16KiB            # a user's largest message; a larger one can keep the node busy for a second
  patterns_max: 64                  # subscriptions with wildcards or groups, in all of a user's sessions together
  sessions_max: 50                  # to exempt a service from all this, give it the permission unmetered: ["**"]
limits: {subscriptions_max: 300, subscription_bytes_max: 256KiB, will_bytes_max: 8KiB,    # for each session,
         registrations_max: 200, routes_max: 500, pending_bytes_max: 1MiB}                # also a service's
history: {page_bytes_max: 32KiB, session_live_bytes_max: 1MiB}    # one read, and the events that a session holds back
