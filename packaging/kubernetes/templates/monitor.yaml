{{- if .Values.serviceMonitor.enabled -}}
apiVersion: v1
kind: Service
metadata:
  name: keyhole-node
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "keyhole.selector" (list . "node") | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "keyhole.selector" (list . "node") | nindent 4 }}
  ports: [{name: metrics, port: 9465}]
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: keyhole
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ toJson .Values.serviceMonitor.labels }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: keyhole
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
  endpoints:
    - port: metrics
      # The rules in packaging/prometheus know Keyhole by this job.
      relabelings: [{targetLabel: job, replacement: keyhole}]
{{- end }}
