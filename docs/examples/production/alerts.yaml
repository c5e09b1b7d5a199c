# What to be woken for, for one node and for a cluster. Each annotation says what to do; docs/deployment/monitoring.md has more.
groups:
  - name: relay
    rules:
      - alert: RelayDown
        expr: up{job="relay"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "systemctl status relay, and the last lines of its log, say why."
      - alert: RelayRestarts
        expr: changes(process_start_time_seconds{job="relay"}[15m]) > 2
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} starts again and again"
          description: "The log has the reason at the end of each life; status 70 is the store: docs/internals/storage.md."
      - alert: RelayStoreFull
        expr: relay_store_full == 1 or relay_store_room_bytes < 104857600
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The store of {{ $labels.instance }} has no room"
          description: "What is to be stored is refused. Free the disk of the data directory, or raise store.file_bytes_max."
      - alert: RelayLoopBlocked
        expr: relay_event_loop_lag_seconds > 0.25
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} answers late"
          description: "A handler or hook blocks, or the node has more to do than one core can: look for `slow` in the log."
      - alert: RelayClientsTooSlow
        expr: rate(relay_closes_total{reason="slow_consumer"}[5m]) > 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} closes receivers that do not keep up"
          description: "slow.policy and slow.queue_bytes_max, or less to send: docs/deployment/monitoring.md."
      - alert: RelayLoginsRefused
        expr: sum by (instance) (rate(relay_refused_total{reason=~"unauthenticated|expired|auth_unavailable"}[5m])) > 5
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} lets many clients in no more"
          description: "The log names the cause; a wrong key or clock of who makes the tokens is the usual one."

  - name: relay-queues
    rules:
      - alert: RelayQueueStands
        expr: relay_queue_size > 0 and on (instance, realm, queue) sum by (instance, realm, queue) (rate(relay_queue_events_total{event="acked"}[10m])) == 0
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "Nothing leaves the queue {{ $labels.queue }}"
          description: "{{ $value }} messages wait. Are its consumers there (relay_queue_consumers), is it paused? relay queue info {{ $labels.queue }}"
      - alert: RelayQueueGrows
        expr: relay_queue_size > 1000 and deriv(relay_queue_size[15m]) > 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "The queue {{ $labels.queue }} grows"
          description: "{{ $value }} messages wait: more consumers, or faster ones."
      - alert: RelayMessagesGivenUp
        expr: increase(relay_queue_events_total{event="dead"}[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Messages of the queue {{ $labels.queue }} were given up"
          description: "relay queue dead {{ $labels.queue }} has them with the reasons, relay queue requeue brings them back."
      - alert: RelayWebhookWaits
        expr: relay_webhook_waiting > 0 and rate(relay_webhook_delivered_total[10m]) == 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The webhook {{ $labels.webhook }} takes no events"
          description: "The log says with which status it answers: docs/guides/presence.md."

  - name: relay-cluster                  # says nothing where there is no cluster
    rules:
      - alert: RelayNoLeader
        expr: min(relay_cluster_groups{state="leaderless"}) > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "Some group of the cluster has no leader"
          description: "It takes no writes and no reads. Are the nodes up, do their links stand?"
      - alert: RelayOneMoreAndItStops
        expr: min by (peer) (relay_cluster_link_up{direction="out"}) == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "Node {{ $labels.peer }} of the cluster is not reached"
          description: "The others go on, but may not be able to lose another one."
      - alert: RelayVotersUnsettled
        expr: relay_cluster_groups_unsettled > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "Groups on {{ $labels.instance }} still count a voter that was replaced"
          description: "Another lost node may end them: stop none. relay cluster status says which node has to catch up."
      - alert: RelayLinkLost
        expr: relay_cluster_messages_detours > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} reaches a node only through others"
          description: "A firewall or a route between the two; relay cluster status names them."
      - alert: RelayMessagesDropped
        expr: rate(relay_cluster_messages_dropped_total[5m]) > 0 or rate(relay_cluster_messages_passed_total{outcome="dropped"}[5m]) > 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} drops messages for another node"
          description: "That node, or the link to it, takes less than is sent: look at its relay_event_loop_lag_seconds."
      - alert: RelayClusterLogFull
        expr: relay_cluster_log_full == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The cluster's log on {{ $labels.instance }} has no room"
          description: "The node leads nothing until there is some: free the disk."
      - alert: RelayClusterNotBegun
        expr: relay_cluster_begun == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} waits for the other founding nodes"
          description: "Another secret, another name, or an address that is not reached: its log says which."
      - alert: RelayClusterDiskSlow
        expr: histogram_quantile(0.99, rate(relay_cluster_log_sync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow"
          description: "Every write of the cluster waits for it. Who else writes there?"
