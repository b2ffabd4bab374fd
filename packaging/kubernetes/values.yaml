image:
  # The name in the archive of scripts/package. With a registry, put your own here.
  repository: localhost/keyhole
  # Empty stands for the chart's version.
  tag: ""
  # sha256:…, which pins the image whatever the tag is.
  digest: ""
  pullPolicy: IfNotPresent
  # The names of Secrets.
  pullSecrets: []

# For all objects and pods.
commonLabels: {}
commonAnnotations: {}
# In an umbrella chart, give Keyhole its own namespace: whoever can create pods there gets all secrets.
namespaceOverride: ""
# Listen on IPv6 as well. A cluster whose first or only address family is IPv6 needs this.
ipv6: false
# Let OpenShift choose the user, allow the node's pod to be privileged, and allow the volume in restricted namespaces.
openShift: false
# Create the quota that GKE requires for the priority classes system-*.
resourceQuota: true

# Each component below accepts these fields, in the form that Kubernetes has:
#   resources, nodeSelector, tolerations, priorityClassName, dnsPolicy, dnsConfig, podLabels, podAnnotations,
#   extraEnv, extraVolumes, extraVolumeMounts
#   affinity, podSecurityContext, securityContext   each key replaces that of templates/_defaults.tpl
#   topologySpreadConstraints                       labelSelector defaults to the component's pods

manager:
  # Before you lower this, see "Upgrades and failures" in docs/KUBERNETES.md.
  replicas: 3
  # The pod that continues alone. Set it only as "Most managers are lost" in docs/KUBERNETES.md says.
  recoverFrom: ""
  # With `required`, two managers never share a machine.
  antiAffinity: preferred
  topologySpreadConstraints:
    - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
  storage:
    size: 1Gi
    # Empty stands for the default class.
    className: ""
  # Without a request for the processor, managers lose their quorum on a busy machine.
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # With autolock, a program in this volume unlocks the managers; see docs/UNLOCK.md.
  unlock:
    program: ""
    # The source of a volume, such as {hostPath: {path: /opt/unlock}}.
    volume: {}
  # More options for `keyhole manager run`.
  extraArgs: []

node:
  # The kubelet's --root-dir, which k0s and MicroK8s have elsewhere.
  kubeletDir: /var/lib/kubelet
  # Set no limit for the processor, because each read of a secret waits for the node.
  # Keep the requests small: an upgrade starts a second pod, which preempts others if it does not fit.
  resources:
    requests: {cpu: 10m, memory: 64Mi}
  nodeSelector: {}
  tolerations: [{operator: Exists}]
  priorityClassName: system-node-critical
  # More options for `keyhole node run`.
  extraArgs: []

# A CronJob that writes encrypted backups; see "Nightly backups" in docs/KUBERNETES.md.
backup:
  enabled: false
  schedule: "17 3 * * *"
  # How many backups to keep.
  keep: 14
  # The public age keys that can open them.
  recipients: []
  # The source of a volume, such as {persistentVolumeClaim: {claimName: backups}}.
  volume: {}
  resources:
    requests: {cpu: 10m, memory: 32Mi}

# A rotator that syncs secrets from Vault; see "Sync from Vault" in docs/KUBERNETES.md.
rotator:
  enabled: false
  # The text of rotator.toml.
  config: ""
  # The CA of Vault's certificate, as PEM. The image trusts none by itself, not even the public ones.
  vaultCa: ""
  # The audience of /vault/token.
  vaultAudience: vault
  resources:
    requests: {cpu: 10m, memory: 64Mi}

# For the Prometheus operator. Without it, all pods still serve /metrics on their port `metrics`.
serviceMonitor:
  enabled: false
  labels: {}
