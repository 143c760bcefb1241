# One host of the fleet. Run it on each of the three, with that host's host.env.
name: dccache

x-common: &common
  network_mode: host
  restart: unless-stopped
  user: "999"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  server:
    <<: *common
    image: valkey/valkey:9.1.0
    entrypoint: [sh, /etc/dccache/start-server.sh, --bind, "${CACHE_ADDRESS:?}"]
    environment:
      CACHE_PASSWORD: ${CACHE_PASSWORD:?}
    volumes:
      - ./start-server.sh:/etc/dccache/start-server.sh:ro
      - ./valkey.conf:/etc/dccache/valkey.conf:ro
    mem_limit: 1400m

  repair:
    <<: *common
    # See the Dockerfile.
    image: dccache:1
    entrypoint: [dccache, fleet, repair, --watch]
    command: [--host, "${CACHE_ADDRESS:?}", --port, "9120", --ready-for, "valkey://${CACHE_HOST:?}"]
    environment:
      DCCACHE_SERVERS: ${DCCACHE_SERVERS:?}
      DCCACHE_PREFIX: ${DCCACHE_PREFIX:?}
    healthcheck:
      test: [CMD, dccache, fleet, ready, "valkey://${CACHE_HOST:?}"]
    mem_limit: 400m
