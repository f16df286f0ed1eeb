-- settings: replaces the meta key of a node, if nobody else has changed it.
--
-- KEYS   quorumlock:meta
-- ARGV   the value that it must have, '' for none; in how many µs the node begins to grant; the new
--        value without its first word, which is that time
--
-- Replies 1 when it is replaced, otherwise 0.
if (redis.call('GET', KEYS[1]) or '') ~= ARGV[1] then
  return 0
end
local time = redis.call('TIME')
redis.call('SET', KEYS[1], string.format('%016.0f ', time[1] * 1000000 + time[2] + ARGV[2]) .. ARGV[3])
return 1
