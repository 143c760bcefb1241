-- Stores a membership record if it is newer, and returns the one that is stored afterwards. Its first line has its number and a
-- digest, which breaks the tie between concurrent changes. Both are below 2^32.
-- The metadata key gets a copy, so that no eviction leaves a server in sync without saying for which members.
--
--   KEYS  the membership record, the metadata key         ARGV  its text

local function rank(text)
  -- A record in the format of a later release is never replaced.
  if tonumber(string.match(text, '^dcc%-fleet (%d+)') or 0) > 2 then return math.huge, 0 end
  local number, digest = string.match(text, '^dcc%-fleet [12] (%d+) (%d+)\n')
  return tonumber(number or 0), tonumber(digest or 0)
end

local kept = redis.call('GET', KEYS[1]) or ''
local number, digest = rank(ARGV[1])
local kept_number, kept_digest = rank(kept)
even_if_full(KEYS[1])
if number > kept_number or number == kept_number and digest > kept_digest then
  redis.call('SET', KEYS[1], ARGV[1])
  kept = ARGV[1]
end
redis.call('HSET', KEYS[2], 'ring', kept)
return kept
