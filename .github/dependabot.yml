version: 2

updates:
  - package-ecosystem: gomod
    directories: ["/", "/redlock/*", "/integration/*", "/examples/tenants"]
    schedule:
      interval: monthly
    groups:
      go:
        patterns: ["*"]
    ignore:
      - dependency-name: github.com/quorumlock/quorumlock* # make release raises these versions.
      - dependency-name: github.com/docker/cli # See .ci/accepted-advisories.
        update-types: ["version-update:semver-major"]

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
