{{/* The pod template of the StatefulSet or the Deployment. */}}
{{- define "relay.pod" -}}
{{- $name := include "relay.name" . -}}
{{- $clustered := not (empty (include "relay.clustered" .)) -}}
metadata:
  labels: {{- include "relay.labels" . | nindent 4 }}
  annotations:
    # Restarts the pods when the configuration or the chart's own Secret changes.
    checksum/config: {{ print (include "relay.config" .) (toJson .Values.secrets) | sha256sum | quote }}
    {{- with .Values.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
  imagePullSecrets: {{- toYaml .Values.image.pullSecrets | nindent 4 }}
  nodeSelector: {{- toYaml .Values.nodeSelector | nindent 4 }}
  tolerations: {{- toYaml .Values.tolerations | nindent 4 }}
  affinity:
    {{- if .Values.affinity }}
    {{- toYaml .Values.affinity | nindent 4 }}
    {{- else }}
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {{- include "relay.selector" . | nindent 16 }}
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
      image: {{ printf "%s:%s" $repository (include "relay.imageTag" .) | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      {{- if and $clustered .Values.nodes }}
      # Replaces the pod's ordinal by its node number. Like the image's entry point, it runs tini.
      command:
        - sh
        - -c
        - RELAY_CLUSTER__NODE=`echo {{ include "relay.nodes" . }} | cut -d " " -f "$RELAY_CLUSTER__NODE"` exec tini -s -- relay "$@"
        - relay
      {{- end }}
      args: [run, --config=/etc/relay/relay.yaml]
      envFrom:
        - secretRef: {name: {{ .Values.existingSecret | default $name | quote }}}
      env:
        {{- if $clustered }}
        - name: RELAY_CLUSTER__NODE
          valueFrom:
            fieldRef:
              fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
        {{- else if .Values.redis.address }}
        - name: RELAY_NODE_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        {{- end }}
        {{- if not (hasKey (.Values.config.timing | default dict) "stop_max_s") }}
        {{- $grace := int .Values.terminationGracePeriodSeconds }}
        - name: RELAY_TIMING__STOP_MAX_S
          value: {{ max 1 (sub $grace (ternary 5 1 (ge $grace 30))) | quote }}
        {{- end }}
        {{- with .Values.extraEnv }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - {name: web, containerPort: 8080}
        - {name: stream, containerPort: 8000}
        - {name: admin, containerPort: 9080}
        {{- if not .Values.redis.address }}
        - {name: cluster, containerPort: 7400}
        {{- end }}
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
      resources: {{- toYaml .Values.resources | nindent 8 }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: config, mountPath: /etc/relay, readOnly: true}
        - {name: data, mountPath: /var/lib/relay}
        - {name: tmp, mountPath: /tmp}
        {{- with .Values.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    - name: config
      configMap: {name: {{ $name }}}
    - name: tmp
      emptyDir: {}
    {{- if .Values.redis.address }}
    - name: data
      emptyDir: {}
    {{- end }}
    {{- with .Values.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end -}}
