{{- if not .Values.redis.address }}
{{- $name := include "relay.name" . }}
{{- if not (has (int .Values.replicas) (list 1 3 5 7)) }}
{{- fail "replicas must be 1, 3, 5 or 7, unless redis.address is set" }}
{{- end }}
{{- if lookup "apps/v1" "Deployment" .Release.Namespace $name }}
{{- fail "this release keeps its data in Redis; set redis.address" }}
{{- end }}
{{- /* A StatefulSet always stops a pod before it starts its replacement, so only the rejection matters here. */}}
{{- $_ := include "relay.replacesMajorVersion" . }}
{{- include "relay.checkMembership" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "relay.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "relay.labels" . | nindent 4 }}
  annotations:
    relay/nodes: {{ include "relay.nodes" . | quote }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ if .Values.stopped }}0{{ else }}{{ int .Values.replicas }}{{ end }}
  # By default, a pod's ordinal is its node number, and those start at 1.
  ordinals: {start: 1}
  # The cluster forms only once all founding voters are connected.
  podManagementPolicy: Parallel
  # While the voters change, restarting a pod could cost the majority. A partition would give a recreated pod the old
  # template, so the rollout is suspended with OnDelete.
  {{- if .Values.currentVoters }}
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  {{- else }}
  updateStrategy: {type: RollingUpdate}
  {{- end }}
  # A node that loses its majority stays ready for cluster.unready_after_s (10 s). A rollout must outwait that.
  minReadySeconds: 15
  selector:
    matchLabels: {{- include "relay.selector" . | nindent 6 }}
  template: {{- include "relay.pod" . | nindent 4 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.persistence.size | quote }}}
{{- end }}
