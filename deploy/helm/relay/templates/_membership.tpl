{{/* The node numbers of the pods, in the order of their ordinals, separated by spaces. */}}
{{- define "relay.nodes" -}}
{{- if and .Values.nodes (ne (len .Values.nodes) (int .Values.replicas)) -}}
  {{- fail "nodes must have one number for each of the replicas" -}}
{{- end -}}
{{- join " " .Values.nodes | default (seq (int .Values.replicas)) -}}
{{- end -}}

{{/* cluster.peers, as a YAML list. */}}
{{- define "relay.peers" -}}
{{- $name := include "relay.name" . -}}
{{- $domain := printf "%s-nodes.%s.svc" $name .Release.Namespace -}}
{{- $nodes := splitList " " (include "relay.nodes" .) -}}
{{- $voters := toStrings (.Values.currentVoters | default $nodes) -}}
{{- range $index, $node := $nodes }}
- {node: {{ $node }}, address: "tcp:{{ $name }}-{{ add1 $index }}.{{ $domain }}:7400", voter: {{ has $node $voters }}}
{{- end }}
{{- /* A voter that is being replaced must still be listed, but no pod has its name. */ -}}
{{- range $voters }}
{{- if not (has . $nodes) }}
- {node: {{ . }}, address: "tcp:replaced.{{ $domain }}:7400"}
{{- end }}
{{- end }}
{{- end -}}

{{/* Rejects an upgrade whose voters would contradict those that are recorded in the nodes' data. */}}
{{- define "relay.checkMembership" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "relay.name" .) -}}
  {{- $installed := get .metadata.annotations "relay/nodes" -}}
  {{- $installedNodes := splitList " " $installed -}}
  {{- if and (gt (len $installedNodes) 1) (ne $installed (include "relay.nodes" $)) -}}
    {{- if not (include "relay.clustered" $) -}}
      {{- fail "a cluster cannot shrink to a single node; keep at least 3 replicas" -}}
    {{- else if not $.Values.currentVoters -}}
      {{- fail (printf "the release has the nodes %s; to change them, set currentVoters as docs/deployment/kubernetes.md describes" $installed) -}}
    {{- end -}}
    {{- range toStrings $.Values.currentVoters -}}
      {{- if not (has . $installedNodes) -}}
        {{- fail (printf "node %s is new, so leave it out of currentVoters" .) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}
