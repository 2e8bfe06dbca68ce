name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      # The Debian packages need the C library of the release on which they are built. The tests of the others need FUSE and namespaces.
      image: debian:12
      options: --privileged --init --volume /dev:/dev --volume /mnt/luna-tmp:/tmp
    steps:
      - name: Install what a Debian host has and the container image lacks
        run: |
          chmod 1777 /tmp
          apt-get update
          apt-get install -y --no-install-recommends build-essential bzip2 ca-certificates curl git kmod procps python3-pip
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
          [ "$GITHUB_REF_NAME" = "v$version" ] || { echo "Cargo.toml has the version $version; set it, and move the tag" >&2; exit 1; }
      # It provides the old C library for make test-dist.
      - uses: mamba-org/setup-micromamba@v2
      - run: make deb test-dist
      - name: Collect the packages
        run: |
          mkdir release
          cp target/packages/*.deb target/dist/*.rpm target/dist/*.tar.gz release
          cd release
          sha256sum -- *.deb *.rpm *.tar.gz >SHA256SUMS
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: release
          if-no-files-found: error

  # Only this job, which runs no code of the tree or of its dependencies, may write to the repository.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: packages
      - name: Attach the packages to the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum --check SHA256SUMS
          notes="[Changes]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/docs/changes.md), [upgrade steps]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/docs/upgrade.md)"
          gh release view "$GITHUB_REF_NAME" >/dev/null 2>&1 ||
            gh release create "$GITHUB_REF_NAME" --verify-tag --title "Luna ${GITHUB_REF_NAME#v}" --notes "$notes"
          gh release upload --clobber "$GITHUB_REF_NAME" ./*
