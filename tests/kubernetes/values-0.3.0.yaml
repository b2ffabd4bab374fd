# The defaults of the first chart. Helm has stored them in releases that were upgraded with --reuse-values since.
image:
  repository: localhost/keyhole
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []
manager:
  replicas: 3
  antiAffinity: preferred
  storage:
    size: 1Gi
    className: ""
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  unlock:
    program: ""
    volume: {}
  extraArgs: []
node:
  kubeletDir: /var/lib/kubelet
  resources:
    requests: {cpu: 100m, memory: 64Mi}
  nodeSelector: {}
  tolerations: [{operator: Exists}]
  priorityClassName: system-node-critical
  extraArgs: []
serviceMonitor:
  enabled: false
  labels: {}
