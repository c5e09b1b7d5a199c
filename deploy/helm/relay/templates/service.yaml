apiVersion: v1
kind: Service
metadata:
  name: {{ include "relay.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "relay.labels" . | nindent 4 }}
  annotations: {{- toYaml .Values.service.annotations | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "relay.selector" . | nindent 4 }}
  ports:
    - {name: web, port: 8080, targetPort: web}
    - {name: stream, port: 8000, targetPort: stream}
