{{- if eq (empty .Values.existingSecret) (empty .Values.secrets) }}
{{- fail "set either existingSecret or secrets; deploy/make_secrets.py creates the variables for both" }}
{{- end }}
{{- if .Values.secrets }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "relay.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "relay.labels" . | nindent 4 }}
data:
  {{- range $name, $value := .Values.secrets }}
  {{ $name }}: {{ $value | b64enc | quote }}
  {{- end }}
{{- end }}
