-- copy: stores values under keys that are free, or deletes them, and says what the keys hold then.
--
-- KEYS   the keys
-- ARGV   two for each key: a value, and its TTL in ms, or 0 if the value is to be deleted; without
--        them, nothing changes
--
-- Replies two for each key: the beginning of its value, '' if it holds no string, and what PTTL
-- says.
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
