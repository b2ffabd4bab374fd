{{- $manager := list . "manager" -}}
# These service accounts authorize a pod to join as a manager or as a node. Nodes do not call the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: keyhole-manager
  {{- include "keyhole.metadata" $manager | nindent 2 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: keyhole-node
  {{- include "keyhole.metadata" (list . "node") | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: keyhole-manager
  {{- include "keyhole.labels" $manager | nindent 2 }}
rules:
  - {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
  - {apiGroups: [""], resources: [nodes], verbs: [list]}
  # For rollouts: check whether a task's pod is ready, and evict it within its disruption budget.
  - {apiGroups: [""], resources: [pods], verbs: [get]}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
  # How many pods a workload wants, and whether two of them can have its volumes.
  - {apiGroups: [apps], resources: [deployments, replicasets, statefulsets, daemonsets], verbs: [get]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get]}
  # Whether a failed job will run again, after Kubernetes has deleted its pod.
  - {apiGroups: [batch], resources: [jobs, cronjobs], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: keyhole-manager
  {{- include "keyhole.labels" $manager | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: keyhole-manager}
subjects:
  - {kind: ServiceAccount, name: keyhole-manager, namespace: {{ include "keyhole.namespace" . | quote }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: keyhole-manager
  {{- include "keyhole.metadata" $manager | nindent 2 }}
rules:
  # Kubernetes cannot limit `create` to a name.
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [keyhole-ca], verbs: [get, update]}
  # For `keyhole status`: which machines should have a node.
  - {apiGroups: [apps], resources: [daemonsets], resourceNames: [keyhole-node], verbs: [get]}
  - {apiGroups: [""], resources: [pods], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: keyhole-manager
  {{- include "keyhole.metadata" $manager | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: keyhole-manager}
subjects:
  - {kind: ServiceAccount, name: keyhole-manager, namespace: {{ include "keyhole.namespace" . | quote }}}
{{- if .Values.openShift }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: keyhole-node
  {{- include "keyhole.metadata" (list . "node") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:openshift:scc:privileged"}
subjects:
  - {kind: ServiceAccount, name: keyhole-node, namespace: {{ include "keyhole.namespace" . | quote }}}
{{- end }}
