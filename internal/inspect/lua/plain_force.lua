-- plain_force: is force.lua for Plain mode. It touches one declared key, and calls only the commands
-- that Plain clients need. TIME is not among them, so a call has no deadline.
--
-- KEYS   the key
-- ARGV   the value that the key gets; the restart wait in ms; the first 1000 bytes of the value
--        that it must have; 1 if the key must not be shortened
--
-- Replies 0 if the key has another holder by now, and otherwise 1. It changes only locks.
-- If it may not shorten the key and would have to, it replies the error LONGKEY.
--
-- Rules:
--   R1  The key stays taken until it would have expired, and for a restart wait at most. By then,
--       a holder that watches its lease's context has been told.
--   R7  From now on, the holder's renewals find another value.
local key = KEYS[1]
local forced, restart_wait, expected = ARGV[1], tonumber(ARGV[2]), ARGV[3]

local holder = string.sub(redis.call('GET', key) or '', 1, 1000)
local left = redis.call('PTTL', key)
if not is_lock(holder, left, restart_wait) then
  return 1
elseif holder ~= expected then
  return 0
elseif ARGV[4] == '1' and left > restart_wait then
  return redis.error_reply('LONGKEY unchanged')
end

-- One more millisecond, because Redis cuts the time that is left to whole milliseconds.
local ttl = string.format('%.0f', math.min(left + 1, restart_wait))
local reply = redis.pcall('SET', key, forced, 'PX', ttl)
if reply.err and string.find(reply.err, 'OOM') then
  -- Redis lets a script write above maxmemory once it has deleted something. The DEL cannot come
  -- first, because it would free the key at once if the SET failed for any other reason.
  redis.call('DEL', key)
  reply = redis.pcall('SET', key, forced, 'PX', ttl)
end
return reply.err and reply or 1
