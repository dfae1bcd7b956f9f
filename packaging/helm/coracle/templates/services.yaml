{{- $name := include "coracle.name" . -}}
# Headless service that gives each pod a stable DNS name.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {{- include "coracle.labels" (list . "node") | nindent 4 }}
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  # Nodes must find each other to bootstrap the cluster, before any of them is ready.
  publishNotReadyAddresses: true
  selector: {{- include "coracle.labels" (list . "node") | nindent 4 }}
  ports:
    - name: peers
      port: 9490
    - name: clients
      port: 9590
    - name: http
      port: 9790
---
# Client service, which routes to any ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "coracle.labels" (list . "clients") | nindent 4 }}
spec:
  ipFamilyPolicy: PreferDualStack
  selector: {{- include "coracle.labels" (list . "node") | nindent 4 }}
  ports:
    - name: clients
      port: 9590
    {{- if .Values.redis.enabled }}
    - name: redis
      port: 9690
    {{- if .Values.redis.sentinel }}
    - name: sentinel
      port: 9890
    {{- end }}
    {{- end }}
