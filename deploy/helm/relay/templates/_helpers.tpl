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

{{/* The image's tag. Helm reads an unquoted 20261229 as a float, which it would print as 2.0261229e+07. */}}
{{- define "relay.imageTag" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion -}}
{{- if not (kindIs "float64" $tag) -}}
  {{- $tag -}}
{{- else if lt $tag 1e15 -}}
  {{- toJson $tag -}}
{{- else -}}
  {{- fail "put image.tag in quotes; as a number, it has lost digits" -}}
{{- end -}}
{{- end -}}

{{/* "true" if the pods form a Raft cluster, and otherwise empty. */}}
{{- define "relay.clustered" -}}
{{- if and (gt (int .Values.replicas) 1) (not .Values.redis.address) }}true{{ end -}}
{{- end -}}

{{/*
"true" if this upgrade replaces a running pod of another major version, and otherwise empty. Nodes of different major
versions do not run together, so it is rejected if there are several.
*/}}
{{- define "relay.replacesMajorVersion" -}}
{{- $kind := ternary "StatefulSet" "Deployment" (empty .Values.redis.address) -}}
{{- with lookup "apps/v1" $kind .Release.Namespace (include "relay.name" .) -}}
  {{- $installed := get .metadata.labels "app.kubernetes.io/version" -}}
  {{- $isSameMajor := eq (first (splitList "." $installed)) (first (splitList "." $.Chart.AppVersion)) -}}
  {{- if not (or $isSameMajor $.Values.stopped) -}}
    {{- if gt (int .spec.replicas) 1 -}}
      {{- $steps := "Make a backup, upgrade with --set stopped=true, wait until the pods are gone, and upgrade with --set stopped=false" -}}
      {{- fail (printf "relay %s does not run beside %s, so nothing was changed. %s; see \"Upgrading\" in docs/deployment/kubernetes.md" $.Chart.AppVersion $installed $steps) -}}
    {{- end -}}
    true
  {{- end -}}
{{- end -}}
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
{{- /* A tcp6 endpoint accepts IPv4 connections too. */ -}}
{{- $endpointType := ternary "tcp" "tcp6" (empty .Values.ipv6) -}}
{{- $listeners := list -}}
{{- range list "web" "stream" "admin" -}}
  {{- if hasKey (get $.Values.listeners .) "address" -}}
    {{- fail (printf "listeners.%s.address is set by the chart; remove it" .) -}}
  {{- end -}}
  {{- $fixed := dict "name" . "address" (printf "%s:%d" $endpointType (get $ports .)) -}}
  {{- $listeners = append $listeners (merge $fixed (get $.Values.listeners .)) -}}
{{- end -}}
{{- $_ = set $config "listeners" $listeners -}}
{{- $limits := $config.limits | default dict -}}
{{- $budget := include "relay.memoryBudget" . -}}
{{- if and $budget (not (hasKey $limits "buffer_bytes_max")) -}}
  {{- $_ = set $config "limits" (set $limits "buffer_bytes_max" (int64 $budget)) -}}
{{- end -}}
{{- if .Values.redis.address -}}
  {{- $_ = set $config "redis" (merge (deepCopy .Values.redis) ($config.redis | default dict) (dict "api" "permitted")) -}}
  {{- $_ = set $config "store" (merge (dict "kind" "redis") ($config.store | default dict)) -}}
{{- else if eq (dig "store" "kind" "" $config) "redis" -}}
  {{- fail "to keep the state in Redis, set the value redis.address instead of config.store.kind" -}}
{{- else if include "relay.clustered" . -}}
  {{- $cluster := $config.cluster | default dict -}}
  {{- range list "listen" "peers" "startup_grace" -}}
    {{- if hasKey $cluster . -}}
      {{- fail (printf "config.cluster.%s is set by the chart; remove it" .) -}}
    {{- end -}}
  {{- end -}}
  {{- $_ = set $cluster "listen" (printf "%s:7400" $endpointType) -}}
  {{- $_ = set $cluster "peers" (include "relay.peers" . | fromYamlArray) -}}
  {{- $_ = set $cluster "secret" (dict "env" "CLUSTER_SECRET") -}}
  {{- $_ = set $cluster "api" ($cluster.api | default "permitted") -}}
  {{- $_ = set $cluster "startup_grace" false -}}
  {{- $_ = set $config "cluster" $cluster -}}
{{- end -}}
{{- toYaml $config -}}
{{- end -}}
