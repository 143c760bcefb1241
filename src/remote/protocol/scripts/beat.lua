-- How the server is: its time, the beginning of its ring document, in which run and seat it was whole, the last clear that it
-- knows, its memory (bytes used, bytes at most, what it evicts; '' for who may not ask), and what others missed.
--
--   KEYS  the ledger, the ring document, the hints of each seat         ARGV  the seats
--
-- Of each seat: how many hints there are for it, or -1 when it missed more than they tell.

local now = redis.call('TIME')
local first = redis.call('GETRANGE', KEYS[2], 0, 63)
local memory = redis.pcall('INFO', 'memory')
local function said(what) return type(memory) == 'string' and memory:match(what) or '' end
local answer = {
  now[1], now[2], first, redis.call('HGET', KEYS[1], 'filled') or '', redis.call('HGET', KEYS[1], 'cleared') or '',
  said('used_memory:(%d+)'), said('maxmemory:(%d+)'), said('maxmemory_policy:([%w-]+)'),
}
for place, seat in ipairs(ARGV) do
  local count, all = missed(KEYS[1], seat)
  local hints = redis.call('HLEN', KEYS[2 + place])
  answer[#answer + 1] = (all or hints ~= count) and -1 or count
end
return answer
