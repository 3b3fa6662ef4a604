{{- $name := .Release.Name }}
{{- $cluster := printf "%s/%s" .Release.Namespace $name }}
{{- if .Values.monitoring.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  selector:
    matchLabels: { app: {{ $name }} }
  podMetricsEndpoints:
    - port: cluster
      interval: 15s
      relabelings:
        - { action: replace, targetLabel: job, replacement: clusterkit }
        - { action: replace, targetLabel: cluster, replacement: {{ $cluster }} }
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec: {{- .Files.Get "alerts.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
