# A single-member MongoDB replica set, a broker, a worker pool, beat and Flower on one host.
#
#   cp compose/env.example compose/.env        set FLOWER_BASIC_AUTH and CELERY_APP in it
#   docker compose -f compose/compose.yaml up --build --detach
#   docker compose -f compose/compose.yaml up --detach --scale worker=3
#   docker compose -f compose/compose.yaml --profile watch up --detach      Prometheus and Grafana as well
#
# Only Flower, Prometheus and Grafana are published, on localhost. The last two show metrics and tenant names to any
# local user. MongoDB and the broker have no authentication inside the Compose network; to require it, create users
# and set the URLs in .env.

x-app: &app
  image: ${APP_IMAGE:-effect-outbox}
  # Only `schema` builds or pulls the image, because concurrent builds of one tag can collide.
  pull_policy: never
  restart: unless-stopped
  init: true
  read_only: true
  tmpfs:
    - /tmp
  cap_drop:
    - ALL
  security_opt:
    - no-new-privileges:true
  # Passes every setting in .env to the containers. Those below have defaults.
  env_file: .env
  environment: &environment
    OUTBOX_MONGO_URL: ${OUTBOX_MONGO_URL:-mongodb://mongo:27017/?replicaSet=outbox}
    OUTBOX_MONGO_DB: ${OUTBOX_MONGO_DB:-outbox}
    OUTBOX_BROKER_URL: ${OUTBOX_BROKER_URL:-redis://broker:6379/0}
    OUTBOX_BOTS: ${OUTBOX_BOTS-examples.bots}
    OUTBOX_HEALTH_FILE: ${OUTBOX_HEALTH_FILE:-/tmp/outbox-health}

services:
  mongo:
    image: ${MONGO_IMAGE:-mongo:8.0}
    restart: unless-stopped
    command: ["mongod", "--replSet", "outbox", "--bind_ip_all"]
    environment:
      # The image's rseq=0 enables per-CPU allocator caches, with which 8.0 can crash or refuse to start on Linux 6.19+.
      GLIBC_TUNABLES: ${MONGO_GLIBC_TUNABLES:-glibc.pthread.rseq=1}
    stop_grace_period: 60s
    volumes:
      - mongo:/data/db
    healthcheck:
      test: ["CMD", "mongosh", "--quiet", "--eval", "db.adminCommand('ping').ok"]
      interval: 5s
      timeout: 10s
      retries: 12

  mongo-init:
    image: ${MONGO_IMAGE:-mongo:8.0}
    restart: "no"
    command:
      - mongosh
      - --quiet
      - mongodb://mongo:27017/?directConnection=true
      - --eval
      - |
        try { rs.status() } catch (e) {
          if (e.codeName !== "NotYetInitialized") throw e;
          rs.initiate({_id: "outbox", members: [{_id: 0, host: "mongo:27017"}]});
        }
        while (!db.hello().isWritablePrimary) sleep(200);
    depends_on:
      mongo:
        condition: service_healthy

  broker:
    image: valkey/valkey:9-alpine
    restart: unless-stopped
    # A full broker rejects new messages instead of evicting keys; running workers find durable tasks without them.
    command: ["valkey-server", "--save", "", "--appendonly", "yes", "--maxmemory", "256mb", "--maxmemory-policy", "noeviction"]
    # Keeps ordinary tasks and results across a restart.
    volumes:
      - broker:/data
    healthcheck:
      test: ["CMD", "valkey-cli", "ping"]
      interval: 5s
      timeout: 5s
      retries: 12

  schema:
    <<: *app
    build:
      context: ..
      dockerfile: compose/Dockerfile
    pull_policy: missing
    restart: "no"
    command: ["celery", "-A", "${CELERY_APP:-tasks}", "outbox", "schema"]
    depends_on:
      mongo-init:
        condition: service_completed_successfully

  worker:
    <<: *app
    command: ["celery", "-A", "${CELERY_APP:-tasks}", "worker", "--loglevel=INFO", "--concurrency=4"]
    # Make this longer than your slowest task, so that a warm shutdown lets it finish.
    stop_grace_period: 75s
    healthcheck: &probe
      test: ["CMD", "outbox", "probe", "ready"]
      interval: 15s
      timeout: 5s
      start_period: 60s
    depends_on: &ready
      schema:
        condition: service_completed_successfully
      broker:
        condition: service_healthy

  beat-1:
    <<: *app
    command: ["celery", "-A", "${CELERY_APP:-tasks}", "beat", "--loglevel=INFO", "--schedule=/var/tmp/beat"]
    # Keeps each entry's last run across deployments. A new volume copies this folder's mode, so any user can write.
    volumes:
      - beat:/var/tmp
    healthcheck: *probe
    depends_on: *ready

  # Only for the ready-made app. As in Celery, a second beat would send an app's own periodic tasks twice.
  beat-2:
    <<: *app
    profiles: [second-beat]
    command: ["celery", "-A", "${CELERY_APP:-tasks}", "beat", "--loglevel=INFO", "--schedule=/tmp/beat"]
    healthcheck: *probe
    depends_on: *ready

  flower:
    <<: *app
    command: ["celery", "-A", "${CELERY_APP:-tasks}", "flower", "--address=0.0.0.0", "--port=5555"]
    healthcheck:
      <<: *probe
      # Not /healthcheck, which moves with Flower's URL prefix.
      test: ["CMD", "python", "-c", "import socket; socket.create_connection(('127.0.0.1', 5555))"]
    environment:
      <<: *environment
      FLOWER_BASIC_AUTH: ${FLOWER_BASIC_AUTH:?set FLOWER_BASIC_AUTH=user:password in compose/.env}
    ports:
      - "127.0.0.1:${FLOWER_PORT:-5555}:5555"
    depends_on: *ready

  # The Prometheus exporter. The outbox runs without it.
  metrics:
    <<: *app
    command: ["celery", "-A", "${CELERY_APP:-tasks}", "outbox", "metrics", "--host", "0.0.0.0", "--port", "9464"]
    healthcheck:
      <<: *probe
      test: ["CMD", "python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:9464/metrics')"]
    depends_on:
      schema:
        condition: service_completed_successfully

  # With `--profile watch`: Prometheus with the alert rules, and Grafana with the dashboard.
  prometheus:
    image: prom/prometheus:v3.5.0
    profiles: [watch]
    restart: unless-stopped
    volumes:
      - ./prometheus:/etc/prometheus:ro
      - prometheus:/prometheus
    ports:
      - "127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"
    depends_on:
      - metrics

  grafana:
    image: grafana/grafana:12.1.0
    profiles: [watch]
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      # Login is disabled, so the default admin password cannot be used.
      GF_AUTH_BASIC_ENABLED: "false"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/outbox.json:/var/lib/grafana/dashboards/outbox.json:ro
    ports:
      - "127.0.0.1:${GRAFANA_PORT:-3000}:3000"
    depends_on:
      - prometheus

volumes:
  beat: {}
  broker: {}
  mongo: {}
  prometheus: {}
