-- What `put.lua` writes once a record has passed its checks. `held` is the stored header, and `new` is the header of the write.

-- Whether a remove without a timestamp takes the stored one: see `Header::removing`.
local function takes_timestamp(new, held) return not is_placeholder(held) and (has_version_number(held) or is_newer(held, new)) end

-- A repeat of a remove must change the header, to cancel fills.
local function repeated_remove(new, held) return with_written_ms(new, math.max(written_ms(new), written_ms(held) + 1)) end

-- Stores a record. Returns nil, or the answer for a write that failed.
local function store(key, record, keep_ms, replaces_value)
  local done
  if keep_ms == '' then done = redis.pcall('SET', key, record) else done = redis.pcall('SET', key, record, 'PX', keep_ms) end
  if not done.err then return nil end
  if not done.err:find('OOM ', 1, true) then return redis.error_reply(done.err) end
  -- A miss is better than a stale value. A tombstone stays.
  if replaces_value then redis.call('DEL', key) end
  return 'room'
end
