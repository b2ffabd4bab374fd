{{- $namespace := include "keyhole.namespace" . -}}
{{- $manager := list . "manager" -}}
{{- $survivor := .Values.manager.recoverFrom -}}
# The managers that can make changes.
apiVersion: v1
kind: Service
metadata:
  name: keyhole
  {{- include "keyhole.metadata" $manager | nindent 2 }}
spec:
  selector: {{- include "keyhole.selector" $manager | nindent 4 }}
  ports: [{name: grpc, port: 7070}]
---
# A DNS name for each manager. Managers need these names to form a quorum, before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: keyhole-manager
  {{- include "keyhole.metadata" $manager | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "keyhole.selector" $manager | nindent 4 }}
  ports: [{name: grpc, port: 7070}, {name: metrics, port: 9464}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: keyhole-manager
  {{- include "keyhole.metadata" $manager | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "keyhole.selector" $manager | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: keyhole-manager
  {{- include "keyhole.metadata" $manager | nindent 2 }}
spec:
  {{- if $survivor }}
  replicas: 1
  ordinals: {start: {{ trimPrefix "keyhole-manager-" $survivor }}}
  {{- else }}
  replicas: {{ .Values.manager.replicas }}
  {{- end }}
  serviceName: keyhole-manager
  # One manager alone has no quorum, so it would never be ready for the next one to start.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "keyhole.selector" $manager | nindent 6 }}
  template:
    metadata: {{- include "keyhole.podMetadata" $manager | nindent 6 }}
    spec:
      {{- include "keyhole.pod" $manager | nindent 6 }}
      containers:
        - {{ include "keyhole.container" $manager | nindent 10 | trim }}
          command: [keyhole, manager, run]
          args:
            - --kubernetes=keyhole
            {{- if $survivor }}
            - --force-new-cluster
            {{- else }}
            - --join=keyhole.{{ $namespace }}.svc:7070
            - --token-file=/kubernetes/token
            {{- end }}
            - --advertise=$(POD).keyhole-manager.{{ $namespace }}.svc:7070
            {{- if .Values.ipv6 }}
            - --listen=[::]:7070
            {{- end }}
            - --metrics={{ if .Values.ipv6 }}[::]{{ else }}0.0.0.0{{ end }}:9464
            {{- with .Values.manager.unlock.program }}
            - {{ print "--unlock-with=" . | quote }}
            {{- end }}
            {{- range .Values.manager.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- include "keyhole.entries" .Values.manager.extraEnv | indent 12 }}
          ports: [{name: grpc, containerPort: 7070}, {name: metrics, containerPort: 9464}]
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          volumeMounts:
            - {name: data, mountPath: /var/lib/keyhole}
            # For the socket. `kubectl drain` would refuse an emptyDir.
            - {name: data, mountPath: /run/keyhole, subPath: run}
            - {name: kubernetes, mountPath: /kubernetes}
            {{- if .Values.manager.unlock.volume }}
            - {name: unlock, mountPath: /etc/keyhole/unlock, readOnly: true}
            {{- end }}
            {{- include "keyhole.entries" .Values.manager.extraVolumeMounts | indent 12 }}
      volumes:
        {{- include "keyhole.entries" .Values.manager.extraVolumes | indent 8 }}
        {{- with .Values.manager.unlock.volume }}
        - {{ merge (dict "name" "unlock") . | toJson }}
        {{- end }}
        - name: kubernetes
          projected:
            sources: [{serviceAccountToken: {audience: keyhole, path: token}}]
  volumeClaimTemplates:
    # Without apiVersion and kind, Argo CD always reports the StatefulSet as out of sync.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.manager.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.manager.storage.size }}}
