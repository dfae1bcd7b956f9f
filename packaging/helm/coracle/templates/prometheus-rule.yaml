{{- $name := include "coracle.name" . -}}
{{- /* `helm upgrade --reuse-values` omits values that an older chart did not have. */ -}}
{{- $values := .Values.prometheusRule | default dict -}}
{{- if $values.enabled -}}
{{- if not .Values.serviceMonitor.enabled }}
{{- fail "prometheusRule.enabled requires serviceMonitor.enabled" }}
{{- end }}
{{- /* All releases share the job name, so each rule selects this release's targets. */ -}}
{{- $targets := printf `namespace="%s",service="%s-nodes"` .Release.Namespace $name }}
{{- $spec := .Files.Get "files/alerts.yml" | fromYaml }}
{{- range $spec.groups }}
{{- range .rules }}
{{- /* A metric has at most one selector, so the targets join any labels that the rule already selects. */ -}}
{{- $expr := regexReplaceAll `(coracle_\w+)(?:\{([^}]*)\})?` .expr (printf "${1}{%s,${2}}" $targets) }}
{{- $expr = $expr | replace ",}" "}" | replace `job="coracle"` $targets }}
{{- $_ := set . "expr" $expr }}
{{- $_ := merge .labels (dict "namespace" $.Release.Namespace "release" $.Release.Name) }}
{{- end }}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels:
    {{- include "coracle.labels" (list . "node") | fromYaml | merge (dict) ($values.labels | default dict) | toYaml | nindent 4 }}
spec: {{- toYaml $spec | nindent 2 }}
{{- end }}
