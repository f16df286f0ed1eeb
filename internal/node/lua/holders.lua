-- holders: says who has keys. It changes nothing. It follows queue.lua, and uses its functions.
--
-- KEYS   the keys of all questions, in order
-- ARGV   two as in queue.lua; then for each question how many keys it has, and what it asks:
--          who    who has its one key
--          taken  which of its keys exist
--
-- Replies for each question:
--   {value, left, name}  for who: the beginning of the value, '' for none; what PTTL says; and what
--                        name_of returns
--   DIGITS               for taken: one for each key, '1' if it exists, else '0'
local found = redis.call('MGET', unpack(KEYS))
local reply, first = {}, 1
for a = 3, #ARGV, 2 do
  local last = first + ARGV[a] - 1
  if ARGV[a + 1] == 'who' then
    local key, value = KEYS[first], string.sub(found[first] or '', 1, 1000)
    reply[#reply + 1] = {value, redis.call('PTTL', key), queue().name_of(value, key)}
  else
    local digits = {}
    for i = first, last do
      digits[#digits + 1] = found[i] and '1' or '0'
    end
    reply[#reply + 1] = table.concat(digits)
  end
  first = last + 1
end
return reply
