-- Gives a value a new expiry time: see `Lifetime::after` and `Header::keep_ms`. A value with tags is left to the client.
--
--   KEYS  the key
--   ARGV  the latest clear that the client knows or ''; the time; the new expiry time; the tombstone TTL; a time before which the
--         value must expire. All times are in milliseconds.
--
-- Returns '1' if it did so or '0', and the header if the key has a value.

local key, now_ms, ends_ms = KEYS[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local held = header_of(key)
if held == false then return 'foreign' end
if not held or ARGV[1] ~= '' and is_cleared(held, ARGV[1]) or is_over(held, now_ms) then return '0' end

local shortened = math.floor(struct.unpack('>I4', held, 11) / 2048) + (ends_ms < expires_ms(held) and 1 or 0)
if held:byte(HEADER) >= 128 or shortened >= 2097152 or expires_ms(held) >= tonumber(ARGV[5]) then return '0' .. held end
redis.call('SETRANGE', key, '10', struct.pack('>I4I4', shortened * 2048 + math.floor(ends_ms / 4294967296), ends_ms % 4294967296))
if ends_ms == NEVER_MS then
  redis.call('PERSIST', key)
else
  local grace_ms = math.min(math.max(ends_ms - written_ms(held), 1000), 10000, tonumber(ARGV[4]))
  redis.call('PEXPIRE', key, string.format('%.0f', math.max(ends_ms + grace_ms - now_ms, 1)))
end
return '1' .. held
