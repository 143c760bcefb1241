#!/bin/sh
# Starts Valkey, or else Redis, with valkey.conf. Arguments are passed on.
# It accepts the passwords in $CACHE_PASSWORD and, if that is set, $CACHE_SECOND_PASSWORD.
set -eu

# hash_of NAME PASSWORD
hash_of() {
  if [ ${#2} -lt 16 ]; then
    echo "$1 needs at least 16 characters; no server was started. Use: openssl rand -hex 24" >&2
    exit 1
  fi
  printf %s "$2" | sha256sum | cut -c 1-64
}

hashes=$(hash_of CACHE_PASSWORD "${CACHE_PASSWORD:-}")
if [ -n "${CACHE_SECOND_PASSWORD:-}" ]; then
  hashes="$hashes #$(hash_of CACHE_SECOND_PASSWORD "$CACHE_SECOND_PASSWORD")"
fi

if ! server=$(command -v valkey-server || command -v redis-server); then
  echo "neither valkey-server nor redis-server is on the PATH; no server was started. Install one" >&2
  exit 1
fi

edits="s/PASSWORD_SHA256/$hashes/"
# Without a port, this exits at once. A build that cannot defragment names the setting in its error.
if "$server" --port 0 --activedefrag yes 2>&1 | grep -q activedefrag; then
  edits="$edits; /^activedefrag /d"
fi

configuration=$(sed "$edits" "$(dirname "$0")/valkey.conf")
exec "$server" - "$@" <<END
$configuration
END
