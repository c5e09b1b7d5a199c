listeners:
  - name: web
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket]
    http: {demo: false}           # relay's own demo page is not needed
    websocket:
      origins: ["http://127.0.0.1:*", "http://localhost:*"]   # the pages that may connect

auth:
  jwt:
    - algorithms: [HS256]
      secret: {env: TOKEN_KEY}
      permissions: {}             # each token brings its own

api:
  keys:
    - name: backend
      role: publish
      # No key has this hash. The start script replaces it with that of a new key.
      hash: sha256$0000000000000000000000000000000000000000000000000000000000000000

channels:
  - pattern: "room.*"
    history: {kind: durable, messages_max: 10000, age_s_max: 2592000}   # 30 days
