-- copy: stores values under keys that are free, and says what the keys hold then.
--
-- KEYS   the keys
-- ARGV   two for each key: a value, and its TTL in ms; without them, nothing is stored
--
-- Replies two for each key: the beginning of its value, '' if it holds no string, and what PTTL
-- says.
local reply = {}
for i, key in ipairs(KEYS) do
  if #ARGV > 0 then
    redis.call('SET', key, ARGV[2 * i - 1], 'PX', ARGV[2 * i], 'NX')
  end
  reply[2 * i - 1] = string.sub(redis.call('MGET', key)[1] or '', 1, 1000)
  reply[2 * i] = redis.call('PTTL', key)
end
return reply
