-- Gives a value a new expiry time: see `Lifetime::after` and `Header::server_ttl_ms`. A value with tags is left to the client.
--
--   KEYS  the key
--   ARGV  the latest clear that the client knows or ''; the time; the new expiry time; the tombstone TTL; a time before which the
--         value must expire. All times are in milliseconds.
--
-- Returns '1' if it did so or '0', and the header if the key has a value.

local key, cleared, now_ms, ends_ms = KEYS[1], ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local tombstone_ms, before_ms = tonumber(ARGV[4]), tonumber(ARGV[5])
local held = header_of(key)
if held == false then return 'foreign' end
if not held or cleared ~= '' and is_cleared(held, cleared) or is_over(held, now_ms) then return '0' end
-- A touch that has timed out must not expire a later value. Writes are dated after the latest clear.
local sent_ms = math.max(now_ms, cleared ~= '' and written_ms(cleared) or 0)
if written_ms(held) > sent_ms + $TOUCH_SLACK_MS then return '0' .. held end

local count = counted(held, ends_ms < expires_ms(held) and 1 or 0)
if has_tags(held) or not count or expires_ms(held) >= before_ms then return '0' .. held end
redis.call('SETRANGE', key, '$LIFETIME_OFFSET', lifetime_bytes_of(count, ends_ms))
if ends_ms == $NEVER_MS then
  redis.call('PERSIST', key)
else
  local grace_ms = math.min(math.max(ends_ms - written_ms(held), $EXPIRED_GRACE_MIN_MS), $EXPIRED_GRACE_MS, tombstone_ms)
  redis.call('PEXPIRE', key, string.format('%.0f', math.max(math.max(ends_ms, written_ms(held)) + grace_ms - now_ms, 1)))
end
return '1' .. held
