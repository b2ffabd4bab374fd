{{- /* The right to roll a Deployment; see docs/decisions.md#restarts-in-kubernetes. */ -}}

{{- /* Takes a field and some of its keys. Prints a rule that no other key has changed. */ -}}
{{- define "keyhole.unchanged" -}}
{{- $new := printf "dyn(object).%s.orValue({})" (first .) }}
{{- $old := printf "dyn(oldObject).%s.orValue({})" (first .) }}
{{- $free := rest . | toJson -}}
- message: Keyhole may change only the annotation keyhole/rollout
  reason: Forbidden
  expression: >-
    variables.isProbe ||
    {{ $old }}.all(key, key in {{ $free }} || key in {{ $new }}) &&
    {{ $new }}.all(key, key in {{ $free }} || key in {{ $old }} && {{ $new }}[key] == {{ $old }}[key])
{{- end }}

{{- define "keyhole.grantPod" -}}
{{- $values := (first .).Values.grant -}}
metadata: {{- include "keyhole.podMetadata" . | nindent 2 }}
spec:
  {{- include "keyhole.pod" . | nindent 2 }}
  restartPolicy: Never
  containers:
    - {{ include "keyhole.container" . | nindent 6 | trim }}
      command: [keyhole, manager, grant-restarts, keyhole]
      env: {{ $values.extraEnv | default list | toJson }}
{{- end }}

{{- if ne (toString .Values.manager.rollDeployments) "false" }}
{{- /* The Job runs where a manager may run, but need not keep away from them. */}}
{{- $values := omit .Values.manager "topologySpreadConstraints" }}
{{- $_ := set $values "affinity" (pick ($values.affinity | default dict) "nodeAffinity") }}
{{- $grant := list (dict "Values" (merge (dict "grant" $values) .Values) "Release" .Release "Chart" .Chart) "grant" }}
{{- $account := dict "kind" "ServiceAccount" "name" "keyhole-grant" "namespace" (include "keyhole.namespace" .) }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: keyhole-restarts
  {{- include "keyhole.labels" $grant | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    matchPolicy: Equivalent
    namespaceSelector: {}
    objectSelector: {}
    resourceRules:
      - {apiGroups: [apps], apiVersions: ["*"], operations: [UPDATE], scope: "*", resources: [deployments]}
      - {apiGroups: [""], apiVersions: ["*"], operations: [CREATE], scope: "*", resources: [configmaps], resourceNames: [keyhole-restarts]}
  matchConditions:
    # In any namespace, so that a move of Keyhole leaves no gap.
    - name: keyhole
      expression: request.userInfo.username.matches('^system:serviceaccount:[^:]+:keyhole-(manager|grant)$')
  variables:
    - {name: isProbe, expression: "request.resource.resource == 'configmaps'"}
  validations:
    # Keyhole asks for this refusal in a dry run.
    - {expression: "!variables.isProbe", message: keyhole-restarts is enforced}
    {{- include "keyhole.unchanged" (list "?metadata" "generation" "managedFields") | nindent 4 }}
    {{- include "keyhole.unchanged" (list "?spec" "template") | nindent 4 }}
    {{- include "keyhole.unchanged" (list "spec.?template" "metadata") | nindent 4 }}
    {{- include "keyhole.unchanged" (list "spec.template.?metadata" "annotations") | nindent 4 }}
    {{- include "keyhole.unchanged" (list "spec.template.metadata.?annotations" "keyhole/rollout") | nindent 4 }}
    # A pod can read its annotations, so the value is no free text.
    - message: Keyhole may change only the annotation keyhole/rollout, to a number
      reason: Forbidden
      expression: variables.isProbe || object.spec.template.metadata.annotations['keyhole/rollout'].matches('^[0-9]{1,20}$')
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: keyhole-restarts
  {{- include "keyhole.labels" $grant | nindent 2 }}
spec: {policyName: keyhole-restarts, validationActions: [Deny]}
---
# Helm would create a binding for this role before the policy, so the Job creates it.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: keyhole-restarts
  {{- include "keyhole.labels" $grant | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [deployments], verbs: [patch]}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: keyhole-grant
  {{- include "keyhole.metadata" $grant | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: keyhole-grant
  {{- include "keyhole.labels" $grant | nindent 2 }}
rules:
  - {apiGroups: [admissionregistration.k8s.io], resources: [validatingadmissionpolicybindings], resourceNames: [keyhole-restarts], verbs: [get]}
  - {apiGroups: [rbac.authorization.k8s.io], resources: [clusterroles], resourceNames: [keyhole-restarts], verbs: [bind]}
  # On OpenShift, only an account that may delete an object may change its owner.
  - {apiGroups: [rbac.authorization.k8s.io], resources: [clusterrolebindings], resourceNames: [keyhole-restarts], verbs: [create, patch, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: keyhole-grant
  {{- include "keyhole.labels" $grant | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: keyhole-grant}
subjects: [{{ toJson $account }}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: keyhole-grant
  {{- include "keyhole.metadata" $grant | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: keyhole-grant
  {{- include "keyhole.metadata" $grant | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: keyhole-grant}
subjects: [{{ toJson $account }}]
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job's template cannot change, so another template gets another name.
  name: keyhole-grant-{{ include "keyhole.grantPod" $grant | sha256sum | trunc 8 }}
  {{- include "keyhole.metadata" $grant | nindent 2 }}
spec:
  template: {{- include "keyhole.grantPod" $grant | nindent 4 }}
{{- end }}
