# One image for the worker, services, installation job, CLI and Prefect server.
#   docker build -f infra/Dockerfile -t tiering:0.10.0 .
# It runs as uid 10001 on a read-only root file system; only /tmp must be writable.
ARG PYTHON=python:3.14.8-slim-bookworm

# CPU is the oldest one that the compiled kernels support. x86-64-v3 is Intel from 2013 and AMD from 2015.
FROM ${PYTHON} AS base-amd64
ARG CPU=x86-64-v3
ENV NUMBA_CPU_NAME=${CPU} \
    NUMBA_CPU_FEATURES=

FROM ${PYTHON} AS base-arm64
ARG CPU=generic
ENV NUMBA_CPU_NAME=${CPU} \
    NUMBA_CPU_FEATURES=

# hadolint ignore=DL3006
FROM base-${TARGETARCH:-amd64} AS base

FROM base AS requirements
# `embedded` adds PostgreSQL 18, Redis 8 and MongoDB 8.0 for test restores and drills. Publishing such an image
# distributes them under their own licenses (docs/reference/servers.md).
ARG EXTRAS=
WORKDIR /build
COPY pyproject.toml constraints.txt infra/requirements.py ./
RUN python requirements.py "${EXTRAS}" > requirements.txt

FROM base AS dependencies
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 \
    PIP_ROOT_USER_ACTION=ignore \
    PATH=/opt/tiering/bin:$PATH
# PostgreSQL opens a restored database only where its locale exists.
ARG LOCALES=en_US
# hadolint ignore=DL3008
RUN apt-get update && apt-get install --yes --no-install-recommends locales && rm -rf /var/lib/apt/lists/* \
    && for name in ${LOCALES}; do localedef -i "${name}" -f UTF-8 "${name}.UTF-8" || exit; done
RUN python -m venv /opt/tiering
WORKDIR /build

# Install dependencies before the code, so that a code change reuses this layer.
COPY --from=requirements /build/*.txt ./
RUN pip install --no-cache-dir -c constraints.txt -r requirements.txt

FROM dependencies AS build
COPY . .
RUN pip wheel --no-cache-dir --no-deps -c constraints.txt --wheel-dir /wheel .
# Install the servers at build time: a running container downloads nothing.
ARG EXTRAS=
ARG TIERING_SERVERS_MIRROR=
ENV TIERING_SERVERS_DIR=/opt/tiering/servers
RUN mkdir "${TIERING_SERVERS_DIR}" && pip install --no-cache-dir --no-deps --no-compile /wheel/*.whl \
    && case ",${EXTRAS}," in *,embedded,*) tiering servers install && rm -r "${TIERING_SERVERS_DIR}/archives" ;; esac

FROM base
# The user needs a name, because initdb looks it up during drills.
RUN groupadd --gid 10001 tiering \
    && useradd --uid 10001 --gid 10001 --no-log-init --no-create-home --home-dir /tmp tiering
# Our code comes last, so that a change to it leaves the large layers as they are.
COPY --from=dependencies /usr/lib/locale /usr/lib/locale
COPY --from=dependencies /opt/tiering /opt/tiering
COPY --from=build /opt/tiering/servers /opt/tiering/servers
COPY --from=build /wheel /wheel
RUN /opt/tiering/bin/pip install --no-cache-dir --no-deps --no-index /wheel/*.whl && rm -r /wheel \
    && /opt/tiering/bin/python -m tiering.kernels
# Mount your own files over these to replace them.
COPY deployments/policies.yaml /app/deployments/policies.yaml
COPY prefect.yaml /app/prefect.yaml
WORKDIR /app
ENV PATH=/opt/tiering/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    HOME=/tmp \
    TIERING_SERVERS_DIR=/opt/tiering/servers \
    PREFECT_HOME=/tmp/prefect \
    PREFECT_UI_STATIC_DIRECTORY=/tmp/prefect/ui \
    PREFECT_SERVER_ANALYTICS_ENABLED=false \
    PREFECT_SERVER_UI_SHOW_PROMOTIONAL_CONTENT=false \
    DO_NOT_TRACK=1 \
    GX_ANALYTICS_ENABLED=false \
    PREFECT_CLIENT_CSRF_SUPPORT_ENABLED=false \
    PREFECT_LOGGING_EXTRA_LOGGERS=tiering \
    ARROW_DEFAULT_MEMORY_POOL=system \
    MALLOC_ARENA_MAX=2
USER 10001:10001
CMD ["python", "-m", "deployments.worker"]
