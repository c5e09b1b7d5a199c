apiVersion: v2
name: relay
description: A real-time messaging server, as one node, as nodes that share a Redis, or as a Raft cluster
type: application
version: 2.0.0-dev0
appVersion: "2.0.0.dev0"
# Node numbers come from the label apps.kubernetes.io/pod-index, which pods have had since 1.28.
kubeVersion: ">=1.28.0-0"
