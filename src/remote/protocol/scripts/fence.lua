-- Returns the header that a fill must find unchanged. A key without a record gets a placeholder first.
--
--   KEYS  the key         ARGV  the placeholder, the latest clear that the client knows or ''

local key, placeholder, cleared = KEYS[1], ARGV[1], ARGV[2]
local held = header_of(key)
if held == false then return 'foreign' end
if not held or cleared ~= '' and is_cleared(held, cleared) then
  redis.call('SET', key, placeholder, 'PX', '$PLACEHOLDER_MS')
  return placeholder
end
outlast_lease(key)
return held
