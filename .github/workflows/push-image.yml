# Pushes the images of a published release to GitHub's registry, under one name. Only a maintainer starts this.
name: Push the image

on:
  workflow_dispatch:
    inputs:
      tag:
        description: The tag of the release, such as v0.5.0
        required: true

permissions:
  contents: read
  packages: write

jobs:
  push:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
      TAG: ${{ inputs.tag }}
    steps:
      - run: gh release download "$TAG" --pattern '*-image.tar.gz'
      - run: podman login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
      - run: |
          image=ghcr.io/${GH_REPO,,}:${TAG#v}
          podman manifest create "$image"
          for archive in *-image.tar.gz; do
            podman manifest add "$image" "docker-archive:$archive"
          done
          podman manifest push --all "$image" "docker://$image"
