{{- $name := include "coracle.name" . -}}
{{- if .Values.backup.claimName -}}
{{- $owner := include "coracle.backupOwner" . -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels: {{- include "coracle.labels" (list . "backup") | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  suspend: {{ .Values.maintenance }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A job whose pod never starts, for example after a wrong image tag, would block all later backups.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          labels: {{- include "coracle.labels" (list . "backup") | nindent 12 }}
        spec:
          {{- include "coracle.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "coracle.container" . | nindent 14 }}
              {{- include "coracle.jobResources" . | nindent 14 }}
              command:
                - /bin/sh
                - -c
                - |-
                  name={{ $name }} keep={{ int .Values.backup.keep }}
                  {{- .Files.Get "files/backup.sh" | trim | nindent 18 }}
              env:
                - name: CORACLE_ENDPOINTS
                  value: {{ include "coracle.endpoints" . | quote }}
                {{- if .Values.tls.enabled }}
                {{- include "coracle.clientEnv" $owner | nindent 16 }}
                {{- end }}
              volumeMounts:
                - name: backups
                  mountPath: /backups
                {{- if .Values.tls.enabled }}
                - name: {{ $owner }}
                  mountPath: /etc/coracle/{{ $owner }}
                {{- end }}
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: {{ quote .Values.backup.claimName }}
            {{- if .Values.tls.enabled }}
            {{- include "coracle.secretVolume" (list . $owner) | nindent 12 }}
            {{- end }}
{{- if .Values.maintenance }}
---
# Gives `kubectl exec` access to the backup files.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-backups
  labels: {{- include "coracle.labels" (list . "backup") | nindent 4 }}
spec:
  {{- include "coracle.pod" . | nindent 2 }}
  containers:
    - name: backups
      {{- include "coracle.container" . | nindent 6 }}
      {{- include "coracle.jobResources" . | nindent 6 }}
      command: [/bin/sh, -c, "trap 'exit 0' TERM; sleep infinity & wait"]
      workingDir: /backups
      volumeMounts:
        - name: backups
          mountPath: /backups
          readOnly: true
        - name: tmp
          mountPath: /tmp
  volumes:
    - name: tmp
      emptyDir: {}
    - name: backups
      persistentVolumeClaim:
        claimName: {{ quote .Values.backup.claimName }}
{{- end }}
{{- end }}
