-- What `put.lua` writes once a record has passed its checks. `held` is the stored header, and `new` is the header of the write.

-- Whether a remove without a timestamp takes the stored one: see `Header::removing`.
local function takes_timestamp(new, held) return not is_placeholder(held) and (has_version_number(held) or is_newer(held, new)) end

-- A repeat of a remove must change the header, to cancel fills.
local function repeated_remove(new, held) return with_written_ms(new, math.max(written_ms(new), written_ms(held) + 1)) end

-- A write to a full server. Returns nil if it counts as done, or 'room'.
local function store_on_full(key, record, keep_ms, held, needs_hints)
  if not is_tombstone(record) then
    -- A miss is better than a stale value. A tombstone stays.
    if held and not is_tombstone(held) then redis.call('DEL', key) end
    return 'room'
  end
  -- A tombstone takes no more room than what it replaces. After the DEL, most servers accept it: see even_if_full.
  if held then
    redis.call('DEL', key)
    if not store(key, record, keep_ms) then return nil end
  end
  -- The key is gone, as if its tombstone had been evicted. A member that missed the remove would still have the value.
  if needs_hints then return 'room' end
end
