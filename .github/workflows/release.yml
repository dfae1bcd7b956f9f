# A version tag creates a draft release. A manual run on a branch only builds and tests the files.
# To push the image too, set the variables REGISTRY, REGISTRY_USER and IMAGE (including the registry), and the secret
# REGISTRY_PASSWORD.
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    name: Build for ${{ matrix.arch }}
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v6
      - name: Read the version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          if [ "$GITHUB_REF_TYPE" = tag ] && [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "tag $GITHUB_REF_NAME does not match version $version in Cargo.toml" >&2
            exit 1
          fi
          echo "VERSION=$version" >> "$GITHUB_ENV"
      # The second build reuses the first one's binary.
      - name: Build the packages and the image
        run: |
          docker build --file packaging/container/Containerfile --target artifacts --output artifacts .
          docker build --file packaging/container/Containerfile --tag "coracle:$VERSION" .
          docker save "coracle:$VERSION" | gzip > "artifacts/coracle-image-$VERSION-$ARCH.tar.gz"
      - name: Test the Debian package
        run: |
          sudo apt-get install --yes ./artifacts/*.deb
          echo 'addresses = ["/ip4/127.0.0.1/tcp/9490"]' | sudo tee /etc/coracle.toml
          sudo timeout 60 systemctl start coracle
          coracle put greeting hello
          sudo apt-get purge --yes coracle
      - name: Test the image
        run: |
          docker compose --file packaging/compose/compose.yaml up --wait
          docker run --rm --network host "coracle:$VERSION" put greeting hello
          docker compose --file packaging/compose/compose.yaml down --volumes
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: |
            artifacts/*.deb
            artifacts/*.tar.gz

  publish:
    name: Publish
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v4
        with:
          path: artifacts
          merge-multiple: true
      - name: Push the image
        if: vars.IMAGE != ''
        env:
          IMAGE: ${{ vars.IMAGE }}
          REGISTRY: ${{ vars.REGISTRY }}
          REGISTRY_USER: ${{ vars.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          version=${GITHUB_REF_NAME#v}
          echo "$REGISTRY_PASSWORD" | docker login "$REGISTRY" --username "$REGISTRY_USER" --password-stdin
          for arch in amd64 arm64; do
            docker load --input "artifacts/coracle-image-$version-$arch.tar.gz"
            docker tag "coracle:$version" "$IMAGE:$version-$arch"
            docker push "$IMAGE:$version-$arch"
          done
          docker buildx imagetools create --tag "$IMAGE:$version" "$IMAGE:$version-amd64" "$IMAGE:$version-arm64"
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          helm package packaging/helm/coracle --destination artifacts
          (cd artifacts && sha256sum coracle* > SHA256SUMS)
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." artifacts/*
