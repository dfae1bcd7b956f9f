# Evict one pod at a time, so that draining machines never costs the cluster its quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "coracle.name" . }}
  labels: {{- include "coracle.labels" (list . "node") | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "coracle.labels" (list . "node") | nindent 6 }}
