# Builds and checks the packages, the image and the site. On a tag, it uploads those for which the owner has set a
# repository variable; see "Publishing" in CONTRIBUTING.md. A run that is started by hand uploads nothing.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  sources:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - run: pipx run build --sdist --outdir dist/server .
      - run: pipx run build --outdir dist/client clients/python
      - run: pipx run twine check --strict dist/*/*
      - uses: actions/upload-artifact@v6
        with:
          name: server-sdist
          path: dist/server/
          if-no-files-found: error
      - uses: actions/upload-artifact@v6
        with:
          name: client-distributions
          path: dist/client/
          if-no-files-found: error

  # The wheels are built from the source distribution, which reveals files missing from it.
  wheels:
    needs: sources
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/download-artifact@v6
        with:
          name: server-sdist
      - run: pipx run cibuildwheel==4.4.0 --archs native --output-dir dist ./*.tar.gz
      - run: pipx run twine check --strict dist/*
      - uses: actions/upload-artifact@v6
        with:
          name: server-wheels-${{ matrix.runner }}
          path: dist/
          if-no-files-found: error

  npm:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - run: npm pack ./relay/client/browser
      - uses: actions/upload-artifact@v6
        with:
          name: npm
          path: relay-messaging-*.tgz
          if-no-files-found: error

  image:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    env:
      EXTRAS: redis,postgres,kafka,rabbitmq,mqtt-bridge,nats,quic,otel,grpc,webrtc,zookeeper
    steps:
      - uses: actions/checkout@v5
      - run: >-
          docker build --file deploy/docker/Dockerfile --build-arg EXTRAS --tag relay
          --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
          --label org.opencontainers.image.licenses=Apache-2.0 .
      - name: Check that the image serves a client, and stops cleanly
        run: |
          python3 deploy/make_secrets.py secrets.env >/dev/null
          docker run --detach --name relay --stop-timeout 60 --env-file secrets.env --publish 127.0.0.1:8080:8080 relay
          trap 'docker logs relay' EXIT
          curl --fail --retry 60 --retry-delay 2 --retry-all-errors http://127.0.0.1:8080/readyz
          token=$(docker exec relay relay token create ann --config=/etc/relay/relay.yaml)
          docker exec relay relay publish room.1 hello --token "$token"
          docker stop relay
          test "$(docker wait relay)" = 0
      - run: docker save --output image.tar relay
      - uses: actions/upload-artifact@v6
        with:
          name: image
          path: image.tar
          if-no-files-found: error
          retention-days: 7

  site:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - run: bin/docs
      - uses: actions/upload-pages-artifact@v4  # This only stores an artifact, so it works without GitHub Pages.
        with:
          path: build/site
          retention-days: 7

  # An index never accepts a version twice, so every upload waits for all builds and for these checks.
  ready:
    if: github.event_name == 'push'
    needs: [sources, wheels, npm, image, site]
    runs-on: ubuntu-latest
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v5
      - name: Check the tag and the address
        run: |
          if ! grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" pyproject.toml; then
              echo "::error::The tag $GITHUB_REF_NAME is not the version in pyproject.toml. Correct one of them."
              exit 1
          fi
          address=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY
          if ! grep -qxF "Source = \"$address\"" pyproject.toml; then
              echo "::error::The packages do not name this repository. Run bin/set-address $address, and tag that commit."
              exit 1
          fi

  publish-python:
    if: vars.PUBLISH_PYTHON == 'true'
    needs: ready
    strategy:
      fail-fast: false
      matrix:
        package: [server, client]
    # PyPI cannot register two new projects for the same workflow and environment.
    environment: python-${{ matrix.package }}
    permissions:
      id-token: write
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@v6
        with:
          pattern: ${{ matrix.package }}-*
          merge-multiple: true
          path: dist/
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          skip-existing: true  # So that an interrupted upload can be repeated.

  publish-npm:
    if: vars.PUBLISH_NPM == 'true'
    needs: ready
    environment: npm
    permissions:
      id-token: write
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: actions/download-artifact@v6
        with:
          name: npm
      - run: |
          channel=next
          if [[ $GITHUB_REF_NAME =~ ^v[0-9.]+$ ]]; then channel=latest; fi
          npm publish --tag "$channel" ./relay-messaging-*.tgz

  publish-image:
    if: vars.IMAGE_REPOSITORY != ''
    needs: ready
    environment: image
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@v6
        with:
          name: image
      - run: |
          image=$IMAGE_REPOSITORY:${GITHUB_REF_NAME#v}
          docker load --input image.tar
          docker tag relay "$image"
          docker login --username "$IMAGE_USER" --password-stdin "${IMAGE_REPOSITORY%%/*}" <<<"$IMAGE_PASSWORD"
          docker push "$image"
        env:
          IMAGE_REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
          IMAGE_USER: ${{ secrets.IMAGE_USER }}
          IMAGE_PASSWORD: ${{ secrets.IMAGE_PASSWORD }}

  publish-site:
    if: vars.PUBLISH_SITE == 'true'
    needs: ready
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    permissions:
      id-token: write
      pages: write
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - id: deployment
        uses: actions/deploy-pages@v4
