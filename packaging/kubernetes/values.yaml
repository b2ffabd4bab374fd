image:
  # The image name in the archive that scripts/package builds. Change it if you push the image to a registry.
  repository: localhost/keyhole
  # Defaults to the chart's appVersion.
  tag: ""
  # sha256:…, which pins the image regardless of the tag.
  digest: ""
  pullPolicy: IfNotPresent
  # The names of image pull Secrets.
  pullSecrets: []

# Added to all objects and pods.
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

# Each component below accepts these fields, in the standard Kubernetes format:
#   resources, nodeSelector, tolerations, priorityClassName, dnsPolicy, dnsConfig, podLabels, podAnnotations,
#   extraEnv, extraVolumes, extraVolumeMounts
#   affinity, podSecurityContext, securityContext   each key overrides the default in templates/_defaults.tpl
#   topologySpreadConstraints                       labelSelector defaults to the component's pods

manager:
  # Before you lower this, see "Scale down the managers" in docs/operate/kubernetes.md.
  replicas: 3
  # The surviving pod to recover a lost quorum from. Before you set it, read "Recover a lost quorum" in docs/operate/kubernetes.md.
  recoverFrom: ""
  # Let the managers roll a Deployment with one replica, so that a rotation causes no downtime.
  # An admission policy limits them to one annotation; see "Permissions for restarts" in docs/reference/threat-model.md.
  rollDeployments: true
  # With `required`, two managers never share a machine.
  antiAffinity: preferred
  topologySpreadConstraints:
    - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
  storage:
    size: 1Gi
    # Leave empty for the default StorageClass.
    className: ""
  # Without a CPU request, managers lose their quorum on a busy machine.
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # The auto-unlock program for a cluster with autolock, and the volume that contains it; see docs/operate/keys.md.
  unlock:
    program: ""
    # A volume source, such as {hostPath: {path: /opt/unlock}}.
    volume: {}
  # Extra arguments for `keyhole manager run`.
  extraArgs: []

node:
  # The kubelet's --root-dir. k0s and MicroK8s use a different path.
  kubeletDir: /var/lib/kubelet
  # Do not set a CPU limit, because each read of a secret waits for the node.
  # Keep the requests small: an upgrade starts a second pod, which preempts others if it does not fit.
  resources:
    requests: {cpu: 10m, memory: 64Mi}
  # The node raises its pod's CPU weight to this, so that reads stay fast on a busy machine. 0 leaves it to the request.
  cpuWeight: 100
  nodeSelector: {}
  tolerations: [{operator: Exists}]
  priorityClassName: system-node-critical
  # Extra arguments for `keyhole node run`.
  extraArgs: []

# A CronJob that writes encrypted backups; see "Nightly backups" in docs/operate/kubernetes.md.
backup:
  enabled: false
  schedule: "17 3 * * *"
  # How many backups to keep.
  keep: 14
  # The age public keys to encrypt the backups to.
  recipients: []
  # A volume source, such as {persistentVolumeClaim: {claimName: backups}}.
  volume: {}
  resources:
    requests: {cpu: 10m, memory: 32Mi}

# A rotator that syncs secrets from Vault; see "Sync from Vault" in docs/operate/kubernetes.md.
rotator:
  enabled: false
  # The contents of rotator.toml.
  config: ""
  # The CA of Vault's certificate, as PEM. The image has no built-in CA certificates, not even public ones.
  vaultCa: ""
  # The audience of /vault/token.
  vaultAudience: vault
  resources:
    requests: {cpu: 10m, memory: 64Mi}

# For the Prometheus operator. Without it, all pods still serve /metrics on their port `metrics`.
serviceMonitor:
  enabled: false
  labels: {}
