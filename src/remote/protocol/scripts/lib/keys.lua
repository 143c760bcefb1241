-- Commands on the key of a record. Numbers are passed as text, because converting them takes as long as the command.

-- The bytes where a header would be: '' if the key is missing, or an error reply.
local function read_header(key) return redis.pcall('GETRANGE', key, '0', '$HEADER_END_OFFSET') end

local function read_value(key) return redis.call('GETRANGE', key, '$HEADER_BYTES', '-1') end

-- A key's header: nil if the key is missing, false if it holds something other than a record.
local function header_of(key)
  local header = read_header(key)
  if header == '' then
    -- The key is missing, or holds another program's empty string.
    if redis.call('EXISTS', key) == 1 then return false end
    return nil
  end
  if is_record(header) then return header end
  if header.err and not header.err:find('^WRONGTYPE') then error(header) end
  return false
end

-- Whether an error says that the server is full, in the words of Redis and Valkey, of Dragonfly, or of Upstash.
local function says_full(text)
  return text:find('OOM ', 1, true) or text:find('Out of memory', 1, true) or text:find('capacity quota exceeded', 1, true)
end

-- Sets a key, with a TTL unless that is ''. Returns nil, 'room' if the server is full, or an error reply.
local function store(key, bytes, keep_ms)
  local done
  if keep_ms == '' then done = redis.pcall('SET', key, bytes) else done = redis.pcall('SET', key, bytes, 'PX', keep_ms) end
  if not done.err then return nil end
  return says_full(done.err) and 'room' or redis.error_reply(done.err)
end

-- Takes, renews or, for '0' milliseconds, releases the lease of a fill. A full server stores none: a batch would push it far
-- past its limit, and nothing is gained by waiting for a value that cannot be stored either.
local function set_fill_lease(lease, holder, ms)
  if ms == '0' then return redis.call('DEL', lease) end
  local failure = store(lease, holder, ms)
  if failure and failure ~= 'room' then error(failure) end
end

-- Keeps a record for at least the lease of a fill. Readers go by its header, so this does not extend a value's life.
local function outlast_lease(key)
  local left_ms = redis.pcall('PTTL', key)
  if type(left_ms) == 'number' and left_ms >= 0 and left_ms < $FILL_LEASE_MS then
    redis.call('PEXPIRE', key, '$FILL_LEASE_MS')
  end
end

-- Lets the script write to a key without a TTL on a full server that does not evict. A server rejects only a script's first write,
-- and only if that can take memory. For the few bytes that a clear or a repair needs.
local function even_if_full(key)
  redis.call('PERSIST', key)
end
