apiVersion: v2
name: keyhole
description: Gives pods their secrets as plain files, and replaces them while the pods run
version: 0.4.0
appVersion: 0.4.0
# Older versions do not name a pod's machine in its token.
kubeVersion: ">=1.30.0-0"
