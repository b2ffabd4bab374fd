apiVersion: v2
name: keyhole
description: Delivers secrets to pods as plain files, and rotates them while the pods run
version: 0.8.0
appVersion: 0.8.0
# Older versions do not include the node name in a pod's service account token.
kubeVersion: ">=1.30.0-0"
