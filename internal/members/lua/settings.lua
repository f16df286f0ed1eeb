-- settings: replaces the meta key of a node, if nobody else has changed it.
--
-- KEYS   quorumlock:meta; optionally, a key that must not exist
-- ARGV   the value that it must have, '' for none; in how many µs the node begins to grant; the new
--        value, whose first word is replaced by that time
--
-- Replies 1 when it is replaced, otherwise 0.
--
-- Rule: the key is compared first, so that a restart wait which has begun since the caller read the
-- key is not cut short (R6).
local key = KEYS[1]
local expected, wait_us, value = ARGV[1], tonumber(ARGV[2]), ARGV[3]

if (redis.call('GET', key) or '') ~= expected then
  return 0
elseif KEYS[2] and redis.call('EXISTS', KEYS[2]) == 1 then
  return 0
end
local time = redis.call('TIME')
local ready = time[1] * 1000000 + time[2] + wait_us
redis.call('SET', key, string.format('%016.0f', ready) .. string.match(value, ' .*'))
return 1
