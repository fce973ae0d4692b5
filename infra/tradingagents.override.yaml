# Connects the backend of TradingAgents-CN to Tiering's gateway (docs/tradingagents/compose.md).
# Copy it to the platform's directory as docker-compose.override.yml. The login comes from the .env there.
services:
  backend:
    environment:
      MONGODB_HOST: tiering-gateway
      MONGODB_PORT: "27017"
      MONGODB_CONNECTION_STRING: &url mongodb://${MONGODB_USERNAME:?}:${MONGODB_PASSWORD:?}@tiering-gateway:27017/?authSource=${MONGODB_AUTH_SOURCE:-admin}
      MONGODB_URL: *url
      MONGO_URI: *url
      TRADINGAGENTS_MONGODB_URL: *url
