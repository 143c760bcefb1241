-- A fleet member's state: its time, the first line of its membership record, its sync state, its clear marker, its memory (used
-- bytes, limit and policy; '' if INFO is refused), and for each member the number of hints, or -1 if hints were lost.
--
--   KEYS  the metadata key, the membership record, the hints of each member         ARGV  the member ids

local now = redis.call('TIME')
local first = redis.call('GETRANGE', KEYS[2], 0, 63)
local memory = redis.pcall('INFO', 'memory')
local function said(what) return type(memory) == 'string' and memory:match(what) or '' end
local answer = {
  now[1], now[2], first, redis.call('HGET', KEYS[1], 'filled') or '', redis.call('HGET', KEYS[1], 'cleared') or '',
  said('used_memory:(%d+)'), said('maxmemory:(%d+)'), said('maxmemory_policy:([%w-]+)'),
}
for place, member in ipairs(ARGV) do
  local count, all = missed(KEYS[1], member)
  local hints = redis.call('HLEN', KEYS[2 + place])
  answer[#answer + 1] = (all or hints ~= count) and -1 or count
end
return answer
