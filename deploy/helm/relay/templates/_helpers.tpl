{{/* The name of the release's objects. It is short enough for the suffixes that Kubernetes adds to pod labels. */}}
{{- define "relay.name" -}}
{{- ternary .Release.Name (printf "%s-relay" .Release.Name) (contains "relay" .Release.Name) | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "relay.selector" -}}
app.kubernetes.io/name: relay
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "relay.labels" -}}
{{ include "relay.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end -}}

{{/* "true" if the pods form a Raft cluster, and otherwise empty. */}}
{{- define "relay.clustered" -}}
{{- if and (gt (int .Values.replicas) 1) (not .Values.redis.address) }}true{{ end -}}
{{- end -}}

{{/* relay.yaml, which is the same for all pods. Each pod gets its node number from the environment. */}}
{{- define "relay.config" -}}
{{- $name := include "relay.name" . -}}
{{- $config := deepCopy .Values.config -}}
{{- range list "data" "listeners" -}}
  {{- if hasKey $config . -}}
    {{- fail (printf "config.%s is set by the chart; use the values persistence and listeners instead" .) -}}
  {{- end -}}
{{- end -}}
{{- $_ := set $config "data" "/var/lib/relay/data" -}}
{{- $ports := dict "web" 8080 "stream" 8000 "admin" 9080 -}}
{{- $listeners := list -}}
{{- range list "web" "stream" "admin" -}}
  {{- $fixed := dict "name" . "address" (printf "tcp:%d" (get $ports .)) -}}
  {{- $listeners = append $listeners (merge $fixed (get $.Values.listeners .)) -}}
{{- end -}}
{{- $_ = set $config "listeners" $listeners -}}
{{- if .Values.redis.address -}}
  {{- $_ = set $config "redis" (merge (deepCopy .Values.redis) ($config.redis | default dict)) -}}
  {{- $_ = set $config "store" (merge (dict "kind" "redis") ($config.store | default dict)) -}}
{{- else if eq (dig "store" "kind" "" $config) "redis" -}}
  {{- fail "to keep the state in Redis, set the value redis.address instead of config.store.kind" -}}
{{- else if include "relay.clustered" . -}}
  {{- $peers := list -}}
  {{- range untilStep 1 (int (add1 .Values.replicas)) 1 -}}
    {{- $address := printf "tcp:%s-%d.%s-nodes.%s.svc:7400" $name . $name $.Release.Namespace -}}
    {{- $peers = append $peers (dict "node" . "address" $address) -}}
  {{- end -}}
  {{- $cluster := dict "listen" "tcp:7400" "secret" (dict "env" "CLUSTER_SECRET") "peers" $peers -}}
  {{- $_ = set $config "cluster" (merge $cluster ($config.cluster | default dict)) -}}
{{- end -}}
{{- toYaml $config -}}
{{- end -}}
