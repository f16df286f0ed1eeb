-- held: renews held locks, writes back their fencing tokens, and replaces their owners. Requires
-- guard.lua and readers.lua.
--
-- KEYS   1    quorumlock:meta
--        2    quorumlock:fences
--        3-   the keys of all commands, in order
-- ARGV   1    the client's guard (see guard.lua), or '' to accept any
--        2    the deadline for a detach (R4), in µs on this node's clock
--        3-   the hash field of each key's counter: ARGV[i] belongs to KEYS[i]
--        then five per command: its name, its number of keys, their owner, and two operands:
--          extend      TTL, ''             set the keys to expire in TTL ms
--          detach      TTL, OWNER          the same, and replace the owner with OWNER. Keys that
--                                          already have OWNER keep a longer remaining time.
--          write_back  FENCE, ''           set the counters to FENCE
--          write_back  FENCE, 'far_ahead'  the same, even if FENCE is far ahead of this node's clock
--          read        0, ''               change nothing; the client only needs the clock
--
-- Returns just 'meta' if the node's meta value differs. Otherwise it returns this node's clock in
-- µs, or a header that includes it (see guard.lua), followed by one reply per command:
--   1       the command was executed
--   0       a key does not have this owner
--   VALUE   for extend and detach, instead of 0: that key's value, '' if it is missing, or
--           'other data' if it is empty or not a string
--   -1      the detach arrived after its deadline
--   FENCE   the write-back's token was rejected; FENCE is the largest counter
--
-- Rules:
--   R4  A detach that misses its deadline is not executed. Its caller may have given up, in which
--       case nobody would know the ticket.
--   R5  A write-back is acknowledged only if every key still has this owner, and no counter is
--       larger than FENCE. Otherwise a late write-back could acknowledge another lease's token.
--       FENCE may be more than max_fence_ahead ahead of the clock only with 'far_ahead'.
--   R7  A renewal affects only keys that are still held, and never creates one.
--   R10 A node serves only clients that have the same configuration.
--   R11 Readers may share a token, so their write-backs succeed even if a counter is larger.
local guard, detach_deadline = ARGV[1], ARGV[2]
local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local found = redis.call('MGET', KEYS[1], servers_key, unpack(KEYS, 3)) -- from 3 on, indexed like KEYS
local header = guard == '' and now or reply_header(guard, found[1], found[2], now)
if not header then
  return {'meta'}
end

-- keep_at_least sets a key's TTL to ms, unless the key has more time left.
local function keep_at_least(key, ms)
  redis.call('PEXPIRE', key, string.format('%.0f', math.max(redis.call('PTTL', key), ms)))
end

local reply, first = {header}, 3
for arg = #KEYS + 1, #ARGV, 5 do
  local command, last, owner = ARGV[arg], first + ARGV[arg + 1] - 1, ARGV[arg + 2]
  local operand, second_operand = ARGV[arg + 3], ARGV[arg + 4]

  -- result stays 1 if all keys of the command still have the owner.
  local result = 1
  local among_readers = found[first] == all_readers and readers(now).has(KEYS[first], owner)
  for i = first, last do
    if found[i] ~= owner and not among_readers then
      -- A detach may arrive twice, in which case it finds its own result.
      local detached = command == 'detach' and found[i] == second_operand
      if not detached then
        local value = found[i] or ''
        if value == '' and redis.call('EXISTS', KEYS[i]) == 1 then
          value = 'other data'
        end
        result = command ~= 'write_back' and value or 0
      end
    end
  end

  if command == 'detach' or command == 'write_back' then
    -- Redis lets a script exceed maxmemory once it has called a delete command.
    redis.call('DEL', no_key)
  end
  if command == 'read' then
    result = 1
  elseif command == 'detach' and now > tonumber(detach_deadline) then
    result = -1
  elseif result == 1 and command == 'write_back' then
    local fence, writes, largest = tonumber(operand), {}, 0
    for i = first, last do
      largest = math.max(largest, redis.call('HGET', KEYS[2], ARGV[i]) or 0)
      writes[#writes + 1], writes[#writes + 2] = ARGV[i], operand
    end
    local too_far_ahead = fence > now / fence_tick + max_fence_ahead and second_operand ~= 'far_ahead'
    if largest > fence and string.find(owner, reader_pattern) then
      result = 1 -- R11
    elseif largest > fence or too_far_ahead then
      result = largest
    else
      redis.call('HSET', KEYS[2], unpack(writes))
    end
  elseif among_readers then
    readers(now).keep(KEYS[first], owner, operand)
  elseif result == 1 then
    local ttl, next_owner = operand, second_operand
    for i = first, last do
      if found[i] ~= owner then
        -- The value might not come from this detach: it could be the note from a later run of the
        -- same job.
        keep_at_least(KEYS[i], ttl)
      elseif command == 'detach' then
        redis.call('SET', KEYS[i], next_owner, 'PX', ttl)
      else
        redis.call('PEXPIRE', KEYS[i], ttl)
      end
      -- A semaphore's limit must last as long as its slots.
      local semaphore = string.match(KEYS[i], slot_pattern)
      if semaphore then
        keep_at_least(limit_prefix .. semaphore, ttl)
      end
    end
    -- A process's name must last as long as its tickets, even if the process exits.
    local process = string.match(next_owner, '^ticket (%x+%-%x+)%-8')
    if process then
      keep_at_least(name_prefix .. process, ttl)
    end
  end
  reply[#reply + 1] = result
  first = last + 1
end
return reply
