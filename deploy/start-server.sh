#!/bin/sh
# Starts the server with valkey.conf and the password in $CACHE_PASSWORD. Arguments are passed on.
set -eu

password=${CACHE_PASSWORD:-}
if [ ${#password} -lt 16 ]; then
  echo "CACHE_PASSWORD needs at least 16 characters; no server was started. Use: openssl rand -hex 24" >&2
  exit 1
fi

hash=$(printf %s "$password" | sha256sum | cut -c 1-64)
configuration=$(sed "s/PASSWORD_SHA256/$hash/" "$(dirname "$0")/valkey.conf")
exec valkey-server - "$@" <<END
$configuration
END
