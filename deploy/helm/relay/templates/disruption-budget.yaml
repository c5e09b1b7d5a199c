{{- if or (gt (int .Values.replicas) 1) .Values.autoscaling.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "relay.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "relay.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "relay.selector" . | nindent 6 }}
{{- end }}
