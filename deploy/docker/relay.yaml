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
      confined: false                   # may back up the data of all realms
      session_listeners: [stream]       # where the relay command may use it as --token

channels:
  - {pattern: "room.*", history: {kind: durable, messages_max: 1000}}    # for one day, unless you set age_s_max
