{{- if .Values.serviceMonitor.enabled -}}
apiVersion: v1
kind: Service
metadata:
  name: keyhole-node
  {{- include "keyhole.metadata" (list . "node") | nindent 2 }}
spec:
  clusterIP: None
  selector: {{- include "keyhole.selector" (list . "node") | nindent 4 }}
  ports: [{name: metrics, port: 9465}]
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: keyhole
  namespace: {{ include "keyhole.namespace" . | quote }}
  labels: {{ include "keyhole.overlay" (list .Values.commonLabels .Values.serviceMonitor.labels) }}
  {{- with .Values.commonAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: keyhole
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
  endpoints:
    - port: metrics
      # The rules in packaging/prometheus select Keyhole by this job label.
      relabelings: [{targetLabel: job, replacement: keyhole}]
{{- end }}
