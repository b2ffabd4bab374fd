{{- $classes := list -}}
{{- range list .Values.node.priorityClassName .Values.manager.priorityClassName -}}
{{- if hasPrefix "system-" (default "" .) }}{{ $classes = append $classes . }}{{ end -}}
{{- end -}}
{{- if and $classes (ne (toString .Values.resourceQuota) "false") -}}
# GKE admits pods of these classes only in a namespace with such a quota.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: keyhole-critical-pods
  {{- include "keyhole.metadata" (list . "node") | nindent 2 }}
spec:
  hard: {pods: 100k}
  scopeSelector:
    matchExpressions: [{scopeName: PriorityClass, operator: In, values: {{ uniq $classes | toJson }}}]
{{- end }}
