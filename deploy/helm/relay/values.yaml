# See docs/deployment/kubernetes.md.

image:
  # Required. Build deploy/docker/Dockerfile and push it to your own registry.
  repository: ""
  tag: ""                               # empty: the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []                       # [{name: my-registry}]

# relay's redis section. With an address, the chart creates a Deployment whose pods keep all their state in that Redis.
redis:
  address:                              # rediss://HOST:PORT, or {env: REDIS_URL} for a variable of the Secret
  # password: {env: REDIS_PASSWORD}     # a variable of the Secret

# With Redis, any number. Without it, 1 is a single node, and 3, 5 or 7 is a cluster.
replicas: 3

stopped: false                          # true stops all pods and keeps their data, as a new major version requires

# For replacing a node or resizing a cluster; follow the steps in the manual.
nodes: []                               # the node number of each pod; empty: 1, 2, 3 and so on
currentVoters: []                       # set only during a change; no pod is restarted while it is set

ipv6: true                              # listen on IPv6 as well as IPv4; false for hosts whose kernel lacks IPv6

# Only with Redis. It takes the place of replicas.
autoscaling:
  enabled: false
  minReplicas: 2
  maxReplicas: 10
  targetCPU: 500m                       # the average for each pod; a pod without workers can use about one core

# Set one of these two. The variables are those that deploy/make_secrets.py writes.
existingSecret: ""                      # the name of a Secret that holds them
secrets: {}                             # or their values, from which the chart creates a Secret

# Settings for the three listeners. The chart sets their names and addresses.
listeners:
  web:                                  # port 8080: browsers, apps and your back end
    protocols: [http, websocket]
    websocket: {origins: []}            # the sites whose pages may connect
    proxies: {trusted: []}              # the network of your ingress controller
    http: {demo: false, console: false, openapi: false, metrics: "off"}
  stream:                               # port 8000: TCP clients and the relay command
    protocols: [relay]
  admin:                                # port 9080: the console, metrics and probes
    protocols: [admin]
    http: {metrics_networks: []}        # networks that may read /metrics without a key

# The rest of relay's configuration. Helm merges maps with these defaults, but replaces lists.
config:
  auth:
    order: [key, static, jwt, http, procedure]    # every way to log in except anonymous
    jwt:
      - name: app
        algorithms: [HS256]
        secret: {env: TOKEN_KEY}
        permissions:                    # for tokens without a permissions claim
          publish: ["room.*", "users.{user}.**"]
          subscribe: ["room.*", "users.{user}.**"]
          presence: ["room.*"]
  api:
    keys:                               # add your own keys after these two, which are matched by position
      - {name: backend, role: publish}  # its hash is RELAY_API__KEYS__0__HASH
      - name: operator                  # its hash is RELAY_API__KEYS__1__HASH
        role: admin
        realm: "*"                      # sees all realms, and may back up their data
        session_listeners: [stream]     # where the relay command may use it as --token
  channels:
    - {pattern: "room.*", history: {kind: durable, messages_max: 1000, bytes_max: 8MiB, age_s_max: 1d}}
  user_budget:                          # so that one user cannot block the others; API keys and plugins have no budget
    bytes_per_hour_max: 4MiB            # stored in histories, inboxes, queues and retained messages
    names_per_hour_max: 100             # different channels, inboxes and queues that they are stored in
    inbox_ttl_s: 7d                     # how long a user's push waits in an inbox before it is deleted
    calls_max: 100                      # unanswered calls to connected services; plugins have a limit of their own
    sessions_max: 50                    # to exempt a service from all this, give it the permission unmetered: ["**"]
    patterns_max: 64                    # subscriptions with wildcards or groups, in all of a user's sessions together
    frame_bytes_max: 16KiB              # a user's largest message; a larger one can keep the node busy for a second
  limits:                               # for each session, also a service's; a user can take sessions_max times as much
    subscriptions_max: 300
    subscription_bytes_max: 256KiB      # their options together, such as the info for presence
    registrations_max: 200              # procedures
    routes_max: 500                     # routing keys that those procedures have bound
    pending_bytes_max: 1MiB             # unanswered calls; if you raise frame_bytes_max, raise this too
    will_bytes_max: 8KiB
  history:
    page_bytes_max: 32KiB               # one read of a history, and so one result of WAMP's get_events
    session_live_bytes_max: 1MiB        # the events that a session's subscriptions hold back
  timing:
    unready_s: 5                        # time for Kubernetes to take a stopping pod out of the service
  log:
    format: json

service:
  type: ClusterIP
  annotations: {}

persistence:                            # not used with Redis
  size: 20Gi
  storageClass: ""                      # empty: the default class

resources:                              # buffers get a quarter of the memory limit, or else of the request
  requests: {cpu: 500m, memory: 512Mi}

readinessPath: ""                       # empty: /readyz, or /readyz?exclude=disk outside a cluster
terminationGracePeriodSeconds: 60       # the time for a stop; the chart derives timing.stop_max_s from it

podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}                            # empty: prefer a different host for each pod
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
