{{- $name := include "coracle.name" . -}}
{{- if not .Values.maintenance -}}
# Holds the admin key, for membership changes and `kubectl exec`. It opens no port, and the cluster runs without it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-admin
  labels: {{- include "coracle.labels" (list . "admin") | nindent 4 }}
spec:
  strategy:
    type: Recreate
  selector:
    matchLabels: {{- include "coracle.labels" (list . "admin") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "coracle.labels" (list . "admin") | nindent 8 }}
    spec:
      {{- $account := eq (int .Values.replicas) 1 | ternary (print $name "-bootstrap") "" }}
      {{- include "coracle.pod" (dict "Values" .Values "serviceAccount" $account) | nindent 6 }}
      # The shell handles SIGTERM only between commands, and an interrupted command is safe to repeat.
      terminationGracePeriodSeconds: 5
      containers:
        - name: admin
          {{- include "coracle.container" . | nindent 10 }}
          {{- include "coracle.jobResources" . | nindent 10 }}
          command:
            - /bin/sh
            - -c
            - |-
              name={{ $name }} namespace={{ .Release.Namespace }} replicas={{ int .Values.replicas }} tls={{ .Values.tls.enabled | ternary "/tls" "''" }}
              {{- .Files.Get "files/admin.sh" | trim | nindent 14 }}
          env:
            - name: CORACLE_ENDPOINTS
              value: {{ include "coracle.endpoints" . | quote }}
            {{- if .Values.tls.enabled }}
            {{- include "coracle.clientEnv" "admin" | nindent 12 }}
            {{- end }}
          volumeMounts:
            - name: tmp
              mountPath: /tmp
            {{- if .Values.tls.enabled }}
            - name: admin
              mountPath: /etc/coracle/admin
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- if .Values.tls.enabled }}
        {{- include "coracle.secretVolume" (list . "admin") | nindent 8 }}
        {{- end }}
{{- end }}
