{{/* Prefix of all object names. Peer addresses contain it, so it cannot change after the first install. */}}
{{- define "coracle.name" -}}
{{- $name := contains "coracle" .Release.Name | ternary .Release.Name (printf "%s-coracle" .Release.Name) }}
{{- if or (gt (len $name) 45) (not (regexMatch "^[a-z][a-z0-9-]*$" $name)) }}
{{- fail (printf "invalid name %q: use at most 45 letters, digits and hyphens, starting with a letter" $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{/* Labels of one component. Takes (list $ COMPONENT). */}}
{{- define "coracle.labels" -}}
app.kubernetes.io/name: coracle
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Name of the TLS secret for node, admin, backup or prometheus. Takes (list $ OWNER). */}}
{{- define "coracle.secret" -}}
{{- get (first .).Values.tls (printf "%sSecret" (last .)) | default (printf "%s-%s" (include "coracle.name" (first .)) (last .)) }}
{{- end }}

{{/* Owner of the certificate for backups. A release from an older chart may have no backup secret. */}}
{{- define "coracle.backupOwner" -}}
{{- $owner := "backup" }}
{{- if and .Values.tls.enabled .Release.IsUpgrade (not .Values.tls.backupSecret) }}
{{- $secret := lookup "v1" "Secret" .Release.Namespace (include "coracle.secret" (list . "backup")) }}
{{- $owner = hasKey ($secret.data | default dict) "tls.key" | ternary "backup" "admin" }}
{{- end }}
{{- $owner }}
{{- end }}

{{/* Pod settings that nodes and jobs share. Takes $, or a dict with Values and the name of a serviceAccount. */}}
{{- define "coracle.pod" -}}
# Service links would inject CORACLE_* variables, the prefix that coracle reads its options from.
enableServiceLinks: false
automountServiceAccountToken: {{ not (empty .serviceAccount) }}
{{- with .serviceAccount }}
serviceAccountName: {{ . }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* Container settings that nodes and jobs share. */}}
{{- define "coracle.container" -}}
image: {{ printf "%s:%v" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{- define "coracle.jobResources" -}}
resources:
  requests:
    cpu: 100m
    memory: 64Mi
{{- end }}

{{/* Variables that make the CLI authenticate with a mounted certificate. Takes OWNER. */}}
{{- define "coracle.clientEnv" -}}
- name: CORACLE_CLIENT_TLS_CA
  value: /etc/coracle/{{ . }}/ca.crt
- name: CORACLE_CLIENT_TLS_CERT
  value: /etc/coracle/{{ . }}/tls.crt
- name: CORACLE_CLIENT_TLS_KEY
  value: /etc/coracle/{{ . }}/tls.key
{{- end }}

{{/* Volume with a TLS secret. Takes (list $ OWNER). */}}
{{- define "coracle.secretVolume" -}}
- name: {{ last . }}
  secret:
    secretName: {{ include "coracle.secret" . | quote }}
    defaultMode: 0440
{{- end }}

{{/* Client addresses of all replicas. */}}
{{- define "coracle.endpoints" -}}
{{- $name := include "coracle.name" . }}
{{- range until (int .Values.replicas) }}{{ if . }},{{ end }}{{ $name }}-{{ . }}.{{ $name }}-nodes:9590{{ end }}
{{- end }}
