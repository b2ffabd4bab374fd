{{- $namespace := .Release.Namespace -}}
{{- $manager := list . "manager" -}}
# The managers that can make changes.
apiVersion: v1
kind: Service
metadata:
  name: keyhole
  namespace: {{ quote $namespace }}
spec:
  selector: {{- include "keyhole.selector" $manager | nindent 4 }}
  ports: [{name: grpc, port: 7070}]
---
# A DNS name for each manager. They need it to find a quorum, and so before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: keyhole-manager
  namespace: {{ quote $namespace }}
  labels: {{- include "keyhole.selector" $manager | nindent 4 }}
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
  namespace: {{ quote $namespace }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "keyhole.selector" $manager | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: keyhole-manager
  namespace: {{ quote $namespace }}
  labels: {{- include "keyhole.selector" $manager | nindent 4 }}
spec:
  replicas: {{ .Values.manager.replicas }}
  serviceName: keyhole-manager
  # One manager alone has no quorum, so it would never be ready for the next one to start.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "keyhole.selector" $manager | nindent 6 }}
  template:
    metadata:
      labels: {{- include "keyhole.selector" $manager | nindent 8 }}
    spec:
      {{- include "keyhole.pod" $manager | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- $labels := dict "matchLabels" (include "keyhole.selector" $manager | fromYaml) }}
          {{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $labels | toJson }}
          {{- if eq .Values.manager.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ $apart }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ $apart }}}]
          {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # Otherwise the second start gives the key file to the group, and the manager refuses it.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - {{ include "keyhole.container" $manager | nindent 10 | trim }}
          command: [keyhole, manager, run]
          args:
            - --kubernetes=keyhole
            - --join=keyhole.{{ $namespace }}.svc:7070
            - --token-file=/kubernetes/token
            - --advertise=$(POD).keyhole-manager.{{ $namespace }}.svc:7070
            - --metrics=0.0.0.0:9464
            {{- with .Values.manager.unlock.program }}
            - {{ print "--unlock-with=" . | quote }}
            {{- end }}
            {{- range .Values.manager.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          ports: [{name: grpc, containerPort: 7070}, {name: metrics, containerPort: 9464}]
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/keyhole}
            # For the socket. `kubectl drain` would refuse an emptyDir.
            - {name: data, mountPath: /run/keyhole, subPath: run}
            - {name: kubernetes, mountPath: /kubernetes}
            {{- if .Values.manager.unlock.volume }}
            - {name: unlock, mountPath: /etc/keyhole/unlock, readOnly: true}
            {{- end }}
      volumes:
        {{- with .Values.manager.unlock.volume }}
        - {{ merge (dict "name" "unlock") . | toJson }}
        {{- end }}
        - name: kubernetes
          projected:
            sources: [{serviceAccountToken: {audience: keyhole, path: token}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.manager.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.manager.storage.size }}}
