# syntax=docker/dockerfile:1
# The image of a Holdfast node. Build it from the root of the repository: docker build -f deploy/docker/Dockerfile -t holdfast .
# The server needs Python 3.14, because rocksdict has no build for 3.15.
FROM python:3.14-slim-bookworm AS build
WORKDIR /src
COPY pyproject.toml constraints.txt README.md LICENSE ./
COPY client client
COPY coordinator coordinator
RUN python -m venv /opt/holdfast \
 && /opt/holdfast/bin/pip install --no-cache-dir --disable-pip-version-check --constraint constraints.txt '.[server]'

FROM python:3.14-slim-bookworm
# Debian keeps only the newest version of a package, so a pinned one would break the build.
# hadolint ignore=DL3008
RUN apt-get update \
 && apt-get install --yes --no-install-recommends tini \
 && rm -rf /var/lib/apt/lists/*
# The user has a fixed numeric id, because Kubernetes can verify `runAsNonRoot` only for a number.
RUN groupadd --system --gid 7600 holdfast \
 && useradd --system --uid 7600 --gid 7600 --home-dir /var/lib/holdfast --shell /usr/sbin/nologin holdfast \
 && install -d -o holdfast -g holdfast -m 0700 /var/lib/holdfast \
 && install -d -m 0755 /etc/holdfast
COPY --from=build /opt/holdfast /opt/holdfast
COPY deploy/docker/healthcheck.py /opt/holdfast/healthcheck.py
ENV PATH=/opt/holdfast/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    HOLDFAST_CONFIG=/etc/holdfast/cluster.yml
USER 7600:7600
VOLUME ["/var/lib/holdfast"]
EXPOSE 7601 7701
STOPSIGNAL SIGTERM
# Check liveness (/healthz), not readiness (/readyz): restarting a node that has lost its majority would not restore the majority.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s --retries=3 CMD ["python", "/opt/holdfast/healthcheck.py"]
# The kernel drops a signal for which PID 1 has no handler, and Python has none while it starts. With -s, tini also works below another init.
ENTRYPOINT ["tini", "-s", "--", "holdfast"]
CMD ["--help"]
