{{/* What a pod needs to log in as an operator. Each takes the chart's context and a component. */}}

{{- define "keyhole.operatorAccount" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: keyhole-{{ last . }}
  {{- include "keyhole.metadata" . | nindent 2 }}
automountServiceAccountToken: false
{{- end }}

{{- define "keyhole.operatorEnv" -}}
- {name: KEYHOLE_HOST, value: "tcp://keyhole.{{ include "keyhole.namespace" (first .) }}.svc:7070"}
- {name: KEYHOLE_CA, value: /kubernetes/ca.crt}
- {name: KEYHOLE_POD_TOKEN, value: /kubernetes/token}
{{- include "keyhole.entries" (get (first .).Values (last .)).extraEnv }}
{{- end }}

{{- define "keyhole.operatorVolumes" -}}
- name: kubernetes
  projected:
    sources:
      - serviceAccountToken: {audience: keyhole, path: token}
      - configMap: {name: keyhole-ca, items: [{key: ca.crt, path: ca.crt}]}
{{- include "keyhole.entries" (get (first .).Values (last .)).extraVolumes }}
{{- end }}
