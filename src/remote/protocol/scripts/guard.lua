-- Returns the header that a fill must find unchanged. A key without a record gets a placeholder first.
--
--   KEYS  the key         ARGV  the placeholder, the latest clear that the client knows or ''

local held = header_of(KEYS[1])
if held == false then return 'foreign' end
if not held or ARGV[2] ~= '' and is_cleared(held, ARGV[2]) then
  -- PLACEHOLDER_MS
  redis.call('SET', KEYS[1], ARGV[1], 'PX', 60000)
  return ARGV[1]
end
-- The record must outlast the lease: FILL_LEASE_MS. Readers go by its header, so this does not extend a value's life.
local left_ms = redis.pcall('PTTL', KEYS[1])
if type(left_ms) == 'number' and left_ms >= 0 and left_ms < 10000 then redis.call('PEXPIRE', KEYS[1], 10000) end
return held
