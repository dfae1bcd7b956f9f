{{- $name := include "coracle.name" . -}}
{{- if and .Values.redis.sentinel (or (not .Values.redis.enabled) (eq (toString .Values.redis.mode) "cluster")) }}
{{- fail "redis.sentinel requires redis.enabled, and cannot be used with redis.mode=cluster" }}
{{- end -}}
{{- $archive := .Values.archive | default dict -}}
{{- if and $archive.url (not $archive.credentialsSecret) (not (get (.Values.options | default dict) "archive-discover-credentials")) }}
{{- fail "archive.url requires archive.credentialsSecret or options.archive-discover-credentials" }}
{{- end -}}
# Values that depend on the replica count. They are not in the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "coracle.labels" (list . "node") | nindent 4 }}
data:
  REPLICAS: {{ int .Values.replicas | quote }}
  CORACLE_ENDPOINTS: {{ include "coracle.endpoints" . | quote }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "coracle.labels" (list . "node") | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ int .Values.replicas }}
  # Bootstrapping needs all nodes to start at once.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "coracle.labels" (list . "node") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "coracle.labels" (list . "node") | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "coracle.pod" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- $labels := include "coracle.labels" (list . "node") | fromYaml }}
          {{- $term := dict "topologyKey" .Values.antiAffinity.topologyKey "labelSelector" (dict "matchLabels" $labels) }}
          {{- if .Values.antiAffinity.required }}
          requiredDuringSchedulingIgnoredDuringExecution: {{- list $term | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- toYaml $term | nindent 16 }}
          {{- end }}
      containers:
        - name: coracle
          {{- include "coracle.container" . | nindent 10 }}
          workingDir: /var/lib/coracle
          resources: {{- toYaml .Values.resources | nindent 12 }}
          envFrom:
            - configMapRef:
                name: {{ $name }}
            {{- if and $archive.url $archive.credentialsSecret }}
            - secretRef:
                name: {{ quote $archive.credentialsSecret }}
            {{- end }}
          env:
            - name: MEMORY_REQUEST
              valueFrom:
                resourceFieldRef:
                  resource: requests.memory
            - name: POD_IPS
              valueFrom:
                fieldRef:
                  fieldPath: status.podIPs
            {{- if .Values.tls.enabled }}
            - name: CORACLE_TLS_CA
              value: /etc/coracle/node/ca.crt
            - name: CORACLE_TLS_CERT
              value: /etc/coracle/node/tls.crt
            - name: CORACLE_TLS_KEY
              value: /etc/coracle/node/tls.key
            {{- include "coracle.clientEnv" "node" | nindent 12 }}
            {{- end }}
            {{- if .Values.redis.enabled }}
            - name: CORACLE_REDIS
              value: 0.0.0.0:9690
            {{- with .Values.redis.mode }}
            - name: CORACLE_REDIS_MODE
              value: {{ . }}
            {{- end }}
            {{- if .Values.redis.sentinel }}
            - name: CORACLE_REDIS_SENTINEL
              value: 0.0.0.0:9890
            {{- end }}
            {{- end }}
            {{- if $archive.url }}
            - name: CORACLE_ARCHIVE
              value: {{ quote $archive.url }}
            - name: CORACLE_ARCHIVE_KEY
              value: /etc/coracle/archive/archive.key
            - name: CORACLE_ARCHIVE_KEEP
              value: {{ $archive.keep | default "7d" | quote }}
            {{- end }}
            {{- range $option, $value := .Values.options }}
            - name: CORACLE_{{ $option | upper | replace "-" "_" }}
              value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
            {{- end }}
          command:
            - /bin/sh
            - -c
            - |
              {{- if .Values.maintenance }}
              trap 'exit 0' TERM
              sleep infinity & wait
              {{- else }}
              name={{ $name }} namespace={{ .Release.Namespace }} tls={{ .Values.tls.enabled | ternary "/tls" "''" }}
              {{- .Files.Get "files/start.sh" | trim | nindent 14 }}
              {{- end }}
          ports:
            - name: peers
              containerPort: 9490
            - name: clients
              containerPort: 9590
            {{- if .Values.redis.enabled }}
            - name: redis
              containerPort: 9690
            {{- if .Values.redis.sentinel }}
            - name: sentinel
              containerPort: 9890
            {{- end }}
            {{- end }}
            - name: http
              containerPort: 9790
          # A node that is waiting for its peers is live but not ready. The probes need no authentication or TLS.
          readinessProbe:
            httpGet:
              path: /health/ready
              port: http
            periodSeconds: 5
          {{- if not .Values.maintenance }}
          livenessProbe:
            httpGet:
              path: /health/live
              port: http
            periodSeconds: 10
            failureThreshold: 6
          # The port opens only after the start script has looked for a cluster.
          startupProbe:
            httpGet:
              path: /health/live
              port: http
            periodSeconds: 2
            failureThreshold: 150
          {{- end }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/coracle
            - name: tmp
              mountPath: /tmp
            {{- if .Values.tls.enabled }}
            - name: node
              mountPath: /etc/coracle/node
            {{- end }}
            {{- if $archive.url }}
            - name: archive
              mountPath: /etc/coracle/archive
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- if .Values.tls.enabled }}
        {{- include "coracle.secretVolume" (list . "node") | nindent 8 }}
        {{- end }}
        {{- if $archive.url }}
        - name: archive
          secret:
            secretName: {{ $archive.keySecret | default (print $name "-archive") | quote }}
            defaultMode: 0440
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
