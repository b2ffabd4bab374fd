{{/* No object has the release's name. A cluster has room for one Keyhole, and another name would hide its data. */}}

{{/* These take a list: the chart's context, and "manager" or "node". */}}

{{- define "keyhole.selector" -}}
app.kubernetes.io/name: keyhole
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* What the pods of managers and nodes have in common. */}}
{{- define "keyhole.pod" -}}
{{- $chart := first . -}}
{{- $values := get $chart.Values (last .) -}}
serviceAccountName: keyhole-{{ last . }}
# A Service named keyhole would set KEYHOLE_PORT, about which each command warns.
enableServiceLinks: false
nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") $values.nodeSelector | toJson }}
tolerations: {{ toJson $values.tolerations }}
{{- with $values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- with $chart.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "keyhole.container" -}}
{{- $chart := first . -}}
name: {{ last . }}
image: "{{ $chart.Values.image.repository }}:{{ $chart.Values.image.tag | default $chart.Chart.AppVersion }}"
imagePullPolicy: {{ $chart.Values.image.pullPolicy }}
resources: {{ toJson (get $chart.Values (last .)).resources }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}
