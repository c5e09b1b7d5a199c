apiVersion: v1
kind: Service
metadata:
  name: {{ include "relay.name" . }}-nodes
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "relay.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # The nodes have to find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector: {{- include "relay.selector" . | nindent 4 }}
  ports:
    {{- if not .Values.redis.address }}
    - {name: cluster, port: 7400, targetPort: cluster}
    {{- end }}
    - {name: admin, port: 9080, targetPort: admin}
