-- Deletes a record that a clear covers, or that is from before the clock stepped back and so only looks later.
--
--   KEYS  the key         ARGV  the clear record, with the current time as its timestamp

local function now_us() return timestamp_us(ARGV[1]) end

local held = header_of(KEYS[1])
if held and (is_cleared(held, ARGV[1]) or before_clock_step(KEYS[1], held, now_us)) then redis.call('UNLINK', KEYS[1]) end
return 0
