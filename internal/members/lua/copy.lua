-- copy: stores values under keys that are free, or deletes them, and says what the keys hold then.
--
-- KEYS   the keys
-- ARGV   two for each key: a value, and its TTL in ms, or 0 if the value is to be deleted; then
--        the number of the client's list of nodes. Without any, nothing changes.
--
-- Replies two for each key: the beginning of its value, '' if it holds no string, and what PTTL
-- says.
--
-- Rules:
--   R10 A node with a newer list takes nothing. The client has read the keys on nodes that may not
--       count any more, and so have missed that a ticket was used.
local list = #ARGV > 0 and string.match(redis.call('MGET', 'quorumlock:nodes')[1] or '', '"number":(%d+)')
if list and tonumber(list) > tonumber(ARGV[#ARGV]) then
  return redis.error_reply('ERR the list of nodes has changed')
end
local reply = {}
for i, key in ipairs(KEYS) do
  local value, ttl = ARGV[2 * i - 1], ARGV[2 * i]
  local holder = ttl and redis.call('MGET', key)[1] or ''
  if ttl == '0' and holder == value or ttl and ttl ~= '0' and string.find(holder, '^reserved for ') then
    redis.call('DEL', key) -- a lock comes before those who wait for it
  end
  if ttl and ttl ~= '0' then
    redis.call('SET', key, value, 'PX', ttl, 'NX')
  end
  reply[2 * i - 1] = string.sub(redis.call('MGET', key)[1] or '', 1, 1000)
  reply[2 * i] = redis.call('PTTL', key)
end
return reply
