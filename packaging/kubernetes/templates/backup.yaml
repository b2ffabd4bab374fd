{{- if (.Values.backup).enabled -}}
{{- $backup := list . "backup" -}}
{{- $values := .Values.backup -}}
{{- if not (and $values.recipients $values.volume) }}
{{- fail "backup.enabled needs backup.recipients and backup.volume; see 'Nightly backups' in docs/operate/kubernetes.md" }}
{{- end -}}
{{ include "keyhole.operatorAccount" $backup }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: keyhole-backup
  {{- include "keyhole.metadata" $backup | nindent 2 }}
spec:
  schedule: {{ $values.schedule | default "17 3 * * *" | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A pod that waits for its volume must not block all later backups.
      activeDeadlineSeconds: 3600
      template:
        metadata: {{- include "keyhole.podMetadata" $backup | nindent 10 }}
        spec:
          {{- include "keyhole.pod" $backup | nindent 10 }}
          restartPolicy: Never
          containers:
            - {{ include "keyhole.container" $backup | nindent 14 | trim }}
              command: [keyhole, cluster, backup, /backups]
              args:
                - --keep={{ $values.keep | default 14 | int }}
                {{- range $values.recipients }}
                - {{ print "--recipient=" . | quote }}
                {{- end }}
              env: {{- include "keyhole.operatorEnv" $backup | nindent 16 }}
              volumeMounts:
                - {name: kubernetes, mountPath: /kubernetes}
                - {name: backups, mountPath: /backups}
                {{- include "keyhole.entries" $values.extraVolumeMounts | indent 16 }}
          volumes:
            - {{ merge (dict "name" "backups") $values.volume | toJson }}
            {{- include "keyhole.operatorVolumes" $backup | nindent 12 }}
{{- end }}
