-- Gives copied records the place in the eviction order that they have on their source. Only RESTORE can set that. Each record is
-- restored from its own dump, so neither its contents nor its TTL change.
--
--   KEYS  the metadata key, then the key of each record
--   ARGV  'IDLETIME' or 'FREQ', then each record's header and its number
--
-- Returns 0 if a command is denied or unknown, and 1 otherwise. It asks first, because a denial is an entry in the ACL log.

local function allows(...) return select(2, pcall(function(...) return redis.acl_check_cmd(...) end, ...)) == true end
local own = KEYS[1]
if not (allows('restore', own, '0', '') and allows('dump', own) and allows('pttl', own)) then return 0 end
if not allows('object', ARGV[1], own) then return 0 end

for place = 2, #KEYS do
  local key, header, usage = KEYS[place], ARGV[2 * place - 2], ARGV[2 * place - 1]
  local left_ms = read_header(key) == header and redis.call('PTTL', key)

  -- For RESTORE, 0 means no TTL.
  if left_ms and left_ms ~= 0 then
    local keep_ms = string.format('%.0f', math.max(left_ms, 0))
    redis.pcall('RESTORE', key, keep_ms, redis.call('DUMP', key), 'REPLACE', ARGV[1], usage)
  end
end
return 1
