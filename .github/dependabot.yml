version: 2
updates:
  - package-ecosystem: cargo
    # The fuzz targets have a lock file of their own.
    directories: [/, /fuzz]
    schedule:
      interval: weekly
    groups:
      compatible:
        update-types: [minor, patch]
        # Cargo.toml says why these are pinned. Each gets a pull request of its own.
        exclude-patterns: [clap_complete, fuser, hpke, openraft]
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
