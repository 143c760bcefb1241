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
    image: valkey/valkey:9.1.1
    entrypoint: [sh, /etc/dccache/start-server.sh, --bind, "${CACHE_ADDRESS:?}"]
    environment:
      CACHE_PASSWORD: ${CACHE_PASSWORD:?}
      CACHE_SECOND_PASSWORD: ${CACHE_SECOND_PASSWORD:-}
    volumes:
      - ./start-server.sh:/etc/dccache/start-server.sh:ro
      - ./valkey.conf:/etc/dccache/valkey.conf:ro
    mem_limit: 2048m

  repair:
    <<: *common
    # See the Dockerfile.
    image: dccache:1
    entrypoint: [dccache, fleet, repair, --watch, --all]
    command: [--host, "${CACHE_ADDRESS:?}", --port, "9120", --ready-for, "valkey://${CACHE_HOST:?}"]
    environment:
      DCCACHE_SERVERS: ${DCCACHE_SERVERS:?}
      DCCACHE_PREFIX: ${DCCACHE_PREFIX:?}
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://${CACHE_ADDRESS:?}:9120/readyz')"]
    # A repair holds a few copies of one value, which can have a quarter of maxmemory.
    mem_limit: 1024m
