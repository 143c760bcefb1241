-- Takes memory for tombstones from the budget that all clients share: see `budget.rs`.
--
--   KEYS  the metadata key
--   ARGV  the budget's field; then in microseconds: the time, the cost, and the period
--
-- Returns 1 if the budget had enough, or 0.

local field, now_us, cost_us, period_us = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), tonumber(ARGV[4])
local stored_us = tonumber(redis.call('HGET', KEYS[1], field) or 0)

-- A time beyond the period is from before the clock stepped back.
local refilled_us = (stored_us > now_us + 2 * period_us and now_us or math.max(stored_us, now_us)) + cost_us
if refilled_us > now_us + period_us then return 0 end

-- A server that refuses this stores no new tombstone either.
redis.pcall('HSET', KEYS[1], field, string.format('%.0f', refilled_us))
return 1
