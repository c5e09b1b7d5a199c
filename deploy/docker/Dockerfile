# Build this from the top of a checkout. See docs/deployment/docker.md.
#
#   docker build -f deploy/docker/Dockerfile --build-arg EXTRAS=redis,grpc -t relay .

ARG PYTHON_VERSION=3.15

# This image has the C compiler that mypyc needs; the slim one does not.
FROM python:${PYTHON_VERSION} AS build
RUN apt-get update && apt-get install --yes --no-install-recommends tini
# Optional dependencies from pyproject.toml, separated by commas.
ARG EXTRAS=""
COPY . /usr/src/relay
# The tested versions of the dependencies, and of the tools that build them.
ENV PIP_CONSTRAINT=/usr/src/relay/constraints.txt PIP_BUILD_CONSTRAINT=/usr/src/relay/constraints.txt
RUN RELAY_COMPILE=1 pip wheel --no-cache-dir --wheel-dir /wheels "/usr/src/relay${EXTRAS:+[$EXTRAS]}"

FROM python:${PYTHON_VERSION}-slim
RUN --mount=from=build,source=/wheels,target=/wheels pip install --no-cache-dir --no-index /wheels/*.whl \
    && relay --version | grep -F '(compiled)' \
    && useradd --uid 10001 --user-group --no-create-home --home-dir /var/lib/relay relay \
    && install -d -o relay -g relay /var/lib/relay \
    && install -d /etc/relay
COPY --from=build /usr/bin/tini /usr/bin/tini
COPY --from=build /usr/share/doc/tini/copyright /usr/share/doc/tini/copyright
COPY --chmod=644 deploy/docker/relay.yaml /etc/relay/relay.yaml
# Numeric, so that Kubernetes can verify runAsNonRoot.
USER 10001:10001
WORKDIR /var/lib/relay
VOLUME /var/lib/relay
ENV PYTHONUNBUFFERED=1
# HTTP and WebSocket, TCP clients, the console and metrics, and other nodes.
EXPOSE 8080 8000 9080 7400
# Docker may put proxy variables into the container, and the check must not follow them.
HEALTHCHECK --interval=10s --start-period=60s \
    CMD ["env", "no_proxy=*", "python", "-c", \
         "import urllib.request; urllib.request.urlopen('http://127.0.0.1:8080/readyz', timeout=5)"]
# tini passes signals on, and reaps the orphans of the programs that handlers start. With -s, it need not be process 1.
ENTRYPOINT ["tini", "-s", "--", "relay"]
CMD ["run", "--config=/etc/relay/relay.yaml"]
