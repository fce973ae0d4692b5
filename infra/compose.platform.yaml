# Added to compose.yaml, runs Tiering beside the containers of TradingAgents-CN (docs/tradingagents/compose.md).
# It needs the .env that `python3 infra/make_env.py --platform ../TradingAgents-CN/.env` writes.
x-files: &files # the platform's directory `data`, for its backups
  environment: {TIERING_APP_DATA_DIR: null}
  volumes: ["${TIERING_APP_DATA_DIR:-/dev/null}:${TIERING_APP_DATA_DIR:-/mnt/no-application-data}:ro"]

services:
  install: *files
  worker: *files
  services: *files

  grafana:
    environment: {GF_SERVER_HTTP_PORT: 3001} # the platform's frontend has 3000

  # Joins the platform's network and publishes no port. Hot reads and writes need no other service of ours.
  tiering-gateway:
    image: tiering:${TIERING_VERSION:-0.10.0}
    profiles: [gateway]
    command: [tiering, gateway]
    networks: [default, platform]
    environment:
      TIERING_GATEWAY_LISTEN: 0.0.0.0:27017 # the server's port, so that the platform changes only the host name
      TIERING_PLATFORM_URL: ${GATEWAY_PLATFORM_URL:?write .env with make_env.py --platform}
      TIERING_HOT_PG_URL: &postgres postgresql://tiering:${POSTGRES_PASSWORD}@postgres:5432/trading
      TIERING_WARM_PG_URL: *postgres
      TIERING_S3_URL: http://s3:8333
      TIERING_S3_ACCESS_KEY:
      TIERING_S3_SECRET_KEY:
      TIERING_LAKE:
      TIERING_LAKE_BUCKET:
      TIERING_SHIPPED_POLICY: # read only by tiering/upgrade/
      TIERING_GATEWAY_RECALL_DOCUMENTS:
      TIERING_GATEWAY_RECALL_SECONDS:
    volumes: [/tmp, "../deployments/policies.yaml:/app/deployments/policies.yaml:ro"]
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    restart: unless-stopped
    init: true

networks:
  platform:
    name: ${PLATFORM_NETWORK:-tradingagents-network}
    external: true
