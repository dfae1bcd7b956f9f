{{- $name := include "coracle.name" . -}}
{{- if not .Values.maintenance -}}
# Removes departing members while their pods still run, so that the remaining voters keep their quorum.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-scale-down
  labels: {{- include "coracle.labels" (list . "scale-down") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  # Helm gives up after five minutes by default. A pod that started later would remove members whose pods stay.
  activeDeadlineSeconds: 280
  template:
    metadata:
      labels: {{- include "coracle.labels" (list . "scale-down") | nindent 8 }}
    spec:
      {{- include "coracle.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: scale-down
          {{- include "coracle.container" . | nindent 10 }}
          {{- include "coracle.jobResources" . | nindent 10 }}
          command:
            - /bin/sh
            - -c
            - |-
              name={{ $name }} replicas={{ int .Values.replicas }}
              {{- .Files.Get "files/scale-down.sh" | trim | nindent 14 }}
          env:
            - name: CORACLE_ENDPOINTS
              value: {{ include "coracle.endpoints" . | quote }}
      {{- if .Values.tls.enabled }}
            {{- include "coracle.clientEnv" "admin" | nindent 12 }}
          volumeMounts:
            - name: admin
              mountPath: /etc/coracle/admin
      volumes:
        {{- include "coracle.secretVolume" (list . "admin") | nindent 8 }}
      {{- end }}
{{- end }}
