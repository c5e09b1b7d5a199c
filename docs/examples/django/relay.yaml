# start.py runs relay with this file, and adds the API key. See docs/guides/django.md.

listeners:
  - name: web
    address: 127.0.0.1:8080
    protocols: [http, websocket]
    websocket:
      origins: ["http://127.0.0.1:8000"]      # only these pages may log in with the cookie

auth:
  order: [key, static, jwt, http, procedure]    # every way to log in except anonymous
  jwt:                                        # the worker, whose tokens carry their own permissions
    - algorithms: [HS256]
      secret: {env: TOKEN_KEY}
      permissions: {}
  http:                                       # browsers
    - url: http://127.0.0.1:8000/relay/login
      cookies: [sessionid]
      permissions:
        subscribe: ["user.{user}.**"]

channels:
  - pattern: "user.**"
    history: {kind: durable, messages_max: 20000, age_s_max: 1d}
