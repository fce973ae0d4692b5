# Stands in for the Compose project of TradingAgents-CN, with its names. The backend only lends its PyMongo and its URL.
services:
  mongodb:
    image: ${MONGO_IMAGE}
    environment:
      MONGO_INITDB_ROOT_USERNAME: ${MONGODB_USERNAME}
      MONGO_INITDB_ROOT_PASSWORD: ${MONGODB_PASSWORD}
      GLIBC_TUNABLES: glibc.pthread.rseq=1
    ports: ["127.0.0.1:27017:27017"]
    volumes: ["mongodb:/data/db"]
    healthcheck: {test: [CMD, bash, -c, ": < /dev/tcp/mongodb/27017"], interval: 2s, retries: 300}
  backend:
    image: ${PYMONGO_IMAGE}
    command: [sleep, infinity]
    init: true
    environment: {MONGODB_URL: "mongodb://${MONGODB_USERNAME}:${MONGODB_PASSWORD}@mongodb:27017/?authSource=admin"}
    depends_on: {mongodb: {condition: service_healthy}}
networks:
  default: {name: tradingagents-network}
volumes:
  mongodb:
