{{- $name := include "relay.name" . }}
{{- $clustered := gt (int .Values.replicas) 1 }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $founders := index .metadata.annotations "relay/voters" }}
{{- if ne $founders (toString (int $.Values.replicas)) }}
{{- fail (printf "replicas must stay %s, because the voters are recorded in the nodes' data" $founders) }}
{{- end }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "relay.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "relay.labels" . | nindent 4 }}
  annotations:
    relay/voters: {{ int .Values.replicas | quote }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ int .Values.replicas }}
  # A pod's ordinal is its node number, and those start at 1.
  ordinals: {start: 1}
  # The cluster forms only once all founding voters are connected.
  podManagementPolicy: Parallel
  # A node without a majority reports ready for its first cluster.unready_after_s (10 s). A rollout must outwait that.
  minReadySeconds: 15
  selector:
    matchLabels: {{- include "relay.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "relay.labels" . | nindent 8 }}
      annotations:
        # Restarts the pods when the configuration or the chart's own Secret changes.
        checksum/config: {{ print (include "relay.config" .) (toJson .Values.secrets) | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      imagePullSecrets: {{- toYaml .Values.image.pullSecrets | nindent 8 }}
      nodeSelector: {{- toYaml .Values.nodeSelector | nindent 8 }}
      tolerations: {{- toYaml .Values.tolerations | nindent 8 }}
      affinity:
        {{- if .Values.affinity }}
        {{- toYaml .Values.affinity | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "relay.selector" . | nindent 20 }}
        {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: relay
          {{- $repository := required "set image.repository to the image that you built" .Values.image.repository }}
          image: {{ printf "%s:%v" $repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [run, --config=/etc/relay/relay.yaml]
          envFrom:
            - secretRef: {name: {{ .Values.existingSecret | default $name | quote }}}
          env:
            {{- if $clustered }}
            - name: RELAY_CLUSTER__NODE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: web, containerPort: 8080}
            - {name: stream, containerPort: 8000}
            - {name: admin, containerPort: 9080}
            - {name: cluster, containerPort: 7400}
          # Allows ten minutes to open a large data directory.
          startupProbe:
            httpGet: {path: /healthz, port: admin}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /healthz, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              # A single node with a full disk stays in the service, so that consumers can empty its queues.
              path: {{ .Values.readinessPath | default (ternary "/readyz" "/readyz?exclude=disk" $clustered) | quote }}
              port: admin
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/relay, readOnly: true}
            - {name: data, mountPath: /var/lib/relay}
            - {name: tmp, mountPath: /tmp}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        - name: tmp
          emptyDir: {}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.persistence.size | quote }}}
