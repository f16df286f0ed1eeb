-- dump: replies commands that make all keys of this server again, each as a JSON array.
local lines = {}
local keys = redis.call('KEYS', '*')
table.sort(keys)
for _, key in ipairs(keys) do
  local kind = redis.call('TYPE', key).ok
  local command
  if kind == 'string' then
    command = {'SET', key, redis.call('GET', key)}
  elseif kind == 'hash' then
    command = {'HSET', key, unpack(redis.call('HGETALL', key))}
  else
    command = {'ZADD', key}
    local members = redis.call('ZRANGE', key, 0, -1, 'WITHSCORES')
    for i = 1, #members, 2 do
      table.insert(command, members[i + 1])
      table.insert(command, members[i])
    end
  end
  table.insert(lines, cjson.encode(command))
  local ttl = redis.call('PTTL', key)
  if ttl > 0 then
    table.insert(lines, cjson.encode({'PEXPIRE', key, ttl}))
  end
end
return lines
