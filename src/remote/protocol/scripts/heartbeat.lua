-- A fleet member's state: its time, the first line of its membership record, its sync state, its clear record, its memory (used
-- bytes, limit and policy; '' if INFO is refused), and for each member the number of hints, or -1 if hints were lost,
-- and when it last caught up.
--
--   KEYS  the metadata key, the membership record, the hints of each member         ARGV  the member ids

local now = redis.call('TIME')
local first = redis.call('GETRANGE', KEYS[2], '0', '$RANK_END_OFFSET')
local memory = redis.pcall('INFO', 'memory')
local function said(what) return type(memory) == 'string' and memory:match(what) or '' end
local known = redis.call('HMGET', KEYS[1], 'filled', 'cleared', 'promoted')

-- A demoted server keeps its connections and answers reads. Without this, only a client that writes would notice.
local replication = redis.pcall('INFO', 'replication')
local role = type(replication) == 'string' and replication:match('role:(%a+)')
if role == 'slave' or role == 'replica' then return redis.error_reply('READONLY the server has become a replica') end

-- A server that was promoted since its last resync may have older data, even under the same run_id.
local promoted = type(replication) == 'string' and replication:match('master_replid2:(%x+).-second_repl_offset:%d')
if promoted then promoted = promoted .. ' ' .. replication:match('second_repl_offset:(%d+)') end
if promoted and promoted ~= known[3] then
  known[1] = false
  if type(redis.pcall('HDEL', KEYS[1], 'filled', 'life')) == 'number' then redis.pcall('HSET', KEYS[1], 'promoted', promoted) end
end

local answer = {
  now[1], now[2], first, known[1] or '', known[2] or '',
  said('used_memory:(%d+)'), said('maxmemory:(%d+)'), said('maxmemory_policy:([%w-]+)'),
}
for place, member in ipairs(ARGV) do
  local count, all = missed(KEYS[1], member)
  local hints = redis.call('HLEN', KEYS[2 + place])
  answer[#answer + 1] = (all or hints ~= count) and -1 or count
  answer[#answer + 1] = redis.call('HGET', KEYS[1], 'caught up ' .. member) or ''
end
return answer
