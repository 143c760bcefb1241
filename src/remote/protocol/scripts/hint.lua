-- What this server knows about a member's missed writes of one key: the header of its hint, or else the write time of the first hint
-- if the member's hints were lost. If that time was evicted, it is the present. Returns '' if the member has missed no write of the key.
--
--   KEYS  the metadata key, the member's hints         ARGV  the member id, the key

local hint = redis.call('HGET', KEYS[2], ARGV[2])
if hint then return hint end

local count, all, since_ms = missed(KEYS[1], ARGV[1])
if lacks_only_generations(all) and not is_generation_of_key(ARGV[2]) then all = nil end
local is_lost = all or redis.call('HLEN', KEYS[2]) ~= count or redis.call('EXISTS', KEYS[1]) == 0
return is_lost and tonumber(since_ms or time_ms()) or ''
