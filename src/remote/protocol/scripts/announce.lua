-- Tells a stand-in of a decision on a key's only replica: see `fleet/decisions/announcements.rs`.
--
--   KEYS  the metadata key, the announcement of the key's group         ARGV  the mandate, the client's timestamp
--
-- Returns '', or 'outdated' if the mandate is.

if is_outdated(KEYS[1], ARGV[1]) then return 'outdated' end

local known_us = redis.call('GET', KEYS[2])
if not known_us or tonumber(known_us) < tonumber(ARGV[2]) then
  -- A server that refuses this stores no new value as a stand-in either.
  redis.pcall('SET', KEYS[2], ARGV[2], 'PX', '$PLACEHOLDER_MS')
end
return ''
