{{- if .Values.redis.address }}
{{- if lookup "apps/v1" "StatefulSet" .Release.Namespace (include "relay.name" .) }}
{{- fail "this release keeps its data on volumes; install a new release to use redis.address" }}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "relay.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "relay.labels" . | nindent 4 }}
spec:
  {{- if .Values.stopped }}
  replicas: 0
  {{- else if not .Values.autoscaling.enabled }}
  replicas: {{ int .Values.replicas }}
  {{- end }}
  strategy:
    {{- if include "relay.replacesMajorVersion" . }}
    # The new pod would not start while the old one runs.
    type: Recreate
    {{- else }}
    # A pod stops only once its replacement is ready, so that its sessions have somewhere to go.
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
    {{- end }}
  selector:
    matchLabels: {{- include "relay.selector" . | nindent 6 }}
  template: {{- include "relay.pod" . | nindent 4 }}
{{- end }}
