# syntax=docker/dockerfile:1
# The application image. It contains no database or broker, and runs as a non-root user.
ARG BASE_IMAGE=python:3.13-slim
FROM ${BASE_IMAGE} AS build
WORKDIR /src
RUN python -m venv /opt/outbox
ENV PATH=/opt/outbox/bin:$PATH
COPY compose/requirements.lock compose/requirements.lock
RUN pip install --no-cache-dir --require-hashes -r compose/requirements.lock
COPY pyproject.toml README.md LICENSE beat_schedule.py ./
COPY compose/prometheus/rules.yaml compose/prometheus/rules.yaml
COPY compose/grafana/outbox.json compose/grafana/outbox.json
COPY outbox_core outbox_core
COPY tasks tasks
RUN pip install --no-cache-dir --no-deps .

FROM ${BASE_IMAGE}
RUN useradd --uid 10001 --no-create-home --shell /usr/sbin/nologin outbox
COPY --from=build /opt/outbox /opt/outbox
# Build your own image from this one, and copy your code here. See docs/how-to/containers.md.
WORKDIR /app
COPY examples examples
ENV PATH=/opt/outbox/bin:$PATH \
    PYTHONPATH=/app \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1
USER 10001
CMD ["outbox", "--help"]
