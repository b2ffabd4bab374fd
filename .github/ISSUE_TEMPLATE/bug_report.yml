name: Bug report
description: Something does not work as the manual says
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        **Do not report a vulnerability here.** Use "Report a vulnerability" on the Security tab, as SECURITY.md describes.

        Never paste a secret value, a join token, an unlock key or an operator's file.
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
      description: The commands that you ran, with their output. `keyhole dev` gives you a cluster to try them in.
      render: console
    validations:
      required: true
  - type: textarea
    id: expected
    attributes:
      label: What you expected instead
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Environment
      value: |
        - `keyhole --version`:
        - `uname -r` and distribution:
        - Docker, Podman, systemd or Kubernetes, with its version:
        - Number of managers and nodes:
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Status and logs
      description: The output of `keyhole status` and `journalctl -u 'keyhole-*'`. Both show names of secrets and hosts.
      render: text
