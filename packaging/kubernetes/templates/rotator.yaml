{{- if (.Values.rotator).enabled -}}
{{- $rotator := list . "rotator" -}}
{{- $values := .Values.rotator -}}
{{- $config := required "rotator.enabled needs rotator.config; see 'Sync from Vault' in docs/operate/kubernetes.md" $values.config -}}
{{ include "keyhole.operatorAccount" $rotator }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: keyhole-rotator
  {{- include "keyhole.metadata" $rotator | nindent 2 }}
data:
  rotator.toml: {{ toJson $config }}
  {{- with $values.vaultCa }}
  vault-ca.crt: {{ toJson . }}
  {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: keyhole-rotator
  {{- include "keyhole.metadata" $rotator | nindent 2 }}
spec:
  replicas: 1
  # With a wrong config, the new pod exits within this time, and the old one keeps syncing.
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "keyhole.selector" $rotator | nindent 6 }}
  template:
    metadata: {{- include "keyhole.podMetadata" $rotator | nindent 6 }}
    spec:
      {{- include "keyhole.pod" $rotator | nindent 6 }}
      containers:
        - {{ include "keyhole.container" $rotator | nindent 10 | trim }}
          command: [keyhole, rotator, run]
          env:
            # The rotator reads its file once, so a change has to replace the pod.
            - {name: CONFIG_CHECKSUM, value: {{ print $config $values.vaultCa | sha256sum | quote }}}
            {{- if $values.vaultCa }}
            - {name: VAULT_CACERT, value: /etc/keyhole/vault-ca.crt}
            {{- end }}
            {{- include "keyhole.operatorEnv" $rotator | nindent 12 }}
          volumeMounts:
            - {name: kubernetes, mountPath: /kubernetes}
            - {name: config, mountPath: /etc/keyhole}
            - {name: vault, mountPath: /vault}
            {{- include "keyhole.entries" $values.extraVolumeMounts | indent 12 }}
      volumes:
        - {name: config, configMap: {name: keyhole-rotator}}
        - name: vault
          projected:
            sources: [{serviceAccountToken: {audience: {{ $values.vaultAudience | default "vault" | quote }}, path: token}}]
        {{- include "keyhole.operatorVolumes" $rotator | nindent 8 }}
{{- end }}
